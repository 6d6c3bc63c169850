"""Planned faults are real signals to real processes; one that finds nobody is told, not raised."""

import os
import subprocess

import pytest

from workflow.config.schema import FaultConfig
from workflow.runtime.faults import FaultInjector
from workflow.state.journal import Journal, read_journal


@pytest.fixture
def sleeper():
    with subprocess.Popen(["sleep", "60"]) as process:
        yield process
        process.kill()


def strike(tmp_path, pids, *planned, steps=5):
    """The journal after one turn at `steps`, and the end."""
    with Journal(tmp_path / "run.jsonl", source="run") as journal:
        faults = FaultInjector([FaultConfig(**fault) for fault in planned], journal, pids.get)
        faults.turn(steps)
        faults.close()
    return [(e["event"], e["node"], e.get("why")) for e in read_journal(tmp_path)]


def test_who_is_due_is_struck_once(tmp_path, sleeper):
    told = strike(tmp_path, {"a": sleeper.pid}, {"at_step": 5, "actor": "a"})
    assert told == [("fault/inject", "a", None)]
    assert sleeper.wait(10) == -9


def test_who_has_ended_before_is_told_and_the_others_are_struck(tmp_path, sleeper):
    gone = subprocess.Popen(["true"])
    gone.wait()
    with pytest.raises(ProcessLookupError):
        os.kill(gone.pid, 0)
    planned = [{"at_step": 4, "actor": "gone"}, {"at_step": 5, "actor": "a"}]
    told = strike(tmp_path, {"gone": gone.pid, "a": sleeper.pid}, *planned)
    assert told == [
        ("fault/missed", "gone", "the process had already exited"),
        ("fault/inject", "a", None),
    ]
    assert sleeper.wait(10) == -9


def test_what_never_came_is_told_at_the_end(tmp_path):
    planned = [{"at_step": 9, "actor": "late"}, {"at_step": 1, "actor": "nobody"}]
    told = strike(tmp_path, {"late": os.getpid()}, *planned)
    assert [(event, node) for event, node, _ in told] == [
        ("fault/missed", "late"),
        ("fault/missed", "nobody"),
    ]
