"""Failures and delays while a process is still starting."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from workflow.runtime import dispatcher
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.streams.ipc import parent_death


@pytest.mark.parametrize(("parent", "code"), [(os.getpid, 0), (os.getppid, 3)])
def test_a_process_exits_if_its_parent_changed_before_it_could_check(parent, code):
    program = f"from {parent_death.__name__} import exit_with_parent; exit_with_parent()"
    environment = os.environ | {parent_death.PARENT_PID: str(parent())}
    assert subprocess.run([sys.executable, "-c", program], env=environment).returncode == code


@pytest.mark.parametrize(("started_s", "killed_s"), [(30, 35), (None, dispatcher.STARTUP_S + 5)])
def test_a_timeout_runs_from_the_end_of_an_actors_start(monkeypatch, started_s, killed_s):
    now, killed = 0, []
    monkeypatch.setattr(dispatcher, "time", SimpleNamespace(monotonic=lambda: now))
    calls = dispatcher.Dispatcher(SimpleNamespace(wait=lambda *_: [], kill=killed.append))
    actor = ActorHandle(name="shard-0", kind="shard", engine=None)
    call = ActorFuture(node=actor, method="batch", receipt=None, payloads=(), made_at=0)
    calls.expect(call, print, print, within_s=5)
    while not killed and now < 1000:
        now += 1
        if now == started_s:
            actor.host = "here"
        calls.turn(0)
    assert now == killed_s
