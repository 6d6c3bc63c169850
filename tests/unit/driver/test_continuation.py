"""`billow run --continue`, and the lock that keeps a second driver out."""

import errno
import fcntl
import json
import shutil

import pytest

from tests.support.runs import SMALL, with_numpy_learner
from workflow.commands.cli.app import main
from workflow.errors import ConfigError
from workflow.state import run_lock as locks
from workflow.state.journal import HEARTBEAT, Journal, run_file
from workflow.state.liveness import read_summary


@pytest.fixture
def go_on(tmp_path):
    (tmp_path / "my.yaml").write_text(with_numpy_learner(SMALL))

    def run(*overrides, code=0):
        words = ["run", f"{tmp_path}/my.yaml", f"--out={tmp_path}/run", "--continue", "--inline"]
        assert main([*words, *overrides]) == code
        return read_summary(tmp_path / "run")["weights_digest"]

    return run


def refuse(*_):
    raise OSError(errno.ENOLCK, "No locks available")


@pytest.mark.medium
@pytest.mark.parametrize("checkpoint", [True, False])
def test_right_after_a_kill_elsewhere(go_on, tmp_path, reference_run, monkeypatch, checkpoint):
    expected, folder = reference_run(light=True).summary["weights_digest"], tmp_path / "run"
    monkeypatch.setattr(locks, "EXPIRY_S", 0.1)
    go_on("limits.max_steps=5")
    (folder / "summary.json").unlink()
    (folder / locks.LEASE).write_text(json.dumps({"machine": "other"}))
    with Journal(run_file(folder), "run") as journal:
        journal.write(HEARTBEAT, pid=1, machine="other")
    if not checkpoint:
        shutil.rmtree(folder / "checkpoints")
    assert go_on() == expected
    assert run_file(folder / "attempt-1").exists() != checkpoint


@pytest.mark.medium
def test_a_finished_run_is_left_alone_and_a_missing_summary_is_written(go_on, tmp_path):
    digest = go_on("limits.max_steps=5")
    journal = run_file(tmp_path / "run").read_bytes()
    go_on("limits.max_steps=5")
    go_on("limits.max_steps=5", "seed=99", code=2)
    assert run_file(tmp_path / "run").read_bytes() == journal
    (tmp_path / "run/summary.json").unlink()
    assert go_on("limits.max_steps=5") == digest


@pytest.mark.parametrize("flock", [fcntl.flock, refuse, lambda *_: None], ids=["all", "no", "own"])
def test_a_live_driver_elsewhere_is_seen_whichever_nodes_a_lock_reaches(
    tmp_path, monkeypatch, flock
):
    monkeypatch.setattr(fcntl, "flock", flock)
    monkeypatch.setattr(locks, "machine_id", lambda: "another")
    for name, seconds in {"RENEW_S": 0.02, "RELEASE_S": 0, "EXPIRY_S": 60}.items():
        monkeypatch.setattr(locks, name, seconds)
    refused = pytest.raises(ConfigError, match="still running")
    with locks.run_lock(tmp_path), refused, locks.run_lock(tmp_path):
        pass
    with locks.run_lock(tmp_path) as driver_dead:
        assert not driver_dead
