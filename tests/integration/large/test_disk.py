"""Periodic checkpoints keep to their budget, a stop saves everything, and a crash is counted."""

import shutil
import threading
from pathlib import Path

import pytest

import billow
from tests.integration.large import kit
from tests.integration.pytorch.kit import events, load
from workflow.arrays import stored
from workflow.cli.display.final_block import print_summary
from workflow.state import checkpoint
from workflow.state.checkpoint import list_checkpoints, read_resume_state, verify_checkpoint

pytestmark = pytest.mark.medium

GRID = (256, 256)
FRAME_BYTES = 4 * 256 * 256
OUTPUTS = 120
SETTINGS = "replay.reservoir=3", "replay.recent=2", "learners.checkpoint_every=10"
KEEP_ALL = "learners.keep_checkpoints=99"


def train(*overrides, out="run", size=16, inline=True):
    config = kit.config(0.05, outputs=OUTPUTS, grid=GRID, size=size, rate=0.1)
    return billow.run(config, *SETTINGS, *overrides, out=out, inline=inline)


@pytest.fixture(autouse=True)
def short_rollouts(monkeypatch):
    monkeypatch.setattr("workflow.training.validation.rollout_monitor.FINAL_GRACE_S", 0.1)


def bytes_in(checkpoints):
    files = (file.stat() for path in checkpoints for file in path.rglob("*") if file.is_file())
    return sum({status.st_ino: status.st_size for status in files}.values())


def is_whole(path):
    return stored.is_intact(read_resume_state(path).arrays.values())


@pytest.mark.parametrize(
    ("size", "more"),
    [(16, ()), (128, ()), (16, ("replay.memory_mb=1",)), (16, ("learners.count=2",))],
    ids=["frames", "large patches", "copied samples", "two shards"],
)
def test_only_the_last_checkpoint_exceeds_the_budget(size, more, capsys):
    run = train("replay.checkpoint_budget=0.1", KEEP_ALL, *more, size=size)
    final, *periodic = list_checkpoints(run.folder)
    assert len(periodic) >= 2
    assert FRAME_BYTES < bytes_in(periodic) <= 0.1 * OUTPUTS * FRAME_BYTES
    assert is_whole(final)
    for path in periodic:
        verify_checkpoint(path)
    assert run.summary["checkpoint_bytes"] == pytest.approx(bytes_in([final, *periodic]), rel=0.03)
    print_summary(run.summary, run.folder)
    assert "31 MB streamed, " in capsys.readouterr().out


def test_a_checkpoint_that_overlaps_the_last_weights_counts_once(monkeypatch):
    put, both_threads, met = checkpoint._put, threading.Barrier(2, timeout=30), []

    def put_together(torn, final):
        overlaps = final.name == "step-000020" or torn.name.startswith(checkpoint.FIRST)
        if overlaps:
            both_threads.wait()
        put(torn, final)
        if overlaps:
            met.append(both_threads.wait())

    monkeypatch.setattr(checkpoint, "_put", put_together)
    run = train(KEEP_ALL, "limits.max_steps=23")
    assert len(met) == 2
    on_disk = bytes_in(list_checkpoints(run.folder))
    assert run.summary["checkpoint_bytes"] == pytest.approx(on_disk, abs=FRAME_BYTES / 4)


def test_the_budget_holds_without_hard_links(monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(checkpoint.os, "link", refuse)
    run = train("replay.checkpoint_budget=0.1", KEEP_ALL)
    assert bytes_in(list_checkpoints(run.folder)[1:]) <= 0.1 * OUTPUTS * FRAME_BYTES


def test_without_a_budget_every_checkpoint_has_all_frames():
    assert all(map(is_whole, list_checkpoints(train(KEEP_ALL).folder)))


def test_a_stopped_run_resumes_exactly():
    whole = train(out="whole").summary
    stopped = train("replay.checkpoint_budget=0", "limits.max_steps=25").summary
    summary = billow.resume("run", "limits.max_steps=null", inline=True).summary
    assert summary["weights_digest"] == whole["weights_digest"]
    assert summary["ledger"] == whole["ledger"]
    assert summary["checkpoint_bytes"] > stopped["checkpoint_bytes"]


def crash_after(step):
    """Leave the run folder as a kill would have."""
    for path in list_checkpoints(Path("run")):
        if checkpoint.read_metadata(path)["step"] > step:
            shutil.rmtree(path)


@pytest.mark.parametrize(
    ("budget", "size", "inline"),
    [
        (0, 16, True),
        (0.15, 16, True),
        (0.02, 128, True),
        pytest.param(0.15, 16, False, marks=pytest.mark.slow),
    ],
)
def test_after_a_crash_the_weights_are_safe_and_the_ledger_counts_the_rest(
    budget, size, inline, request
):
    if not inline:
        request.getfixturevalue("ray_session")
    train(f"replay.checkpoint_budget={budget}", KEEP_ALL, size=size, inline=inline)
    crash_after(45)
    step = load().about["step"]
    assert step > 30
    summary = billow.resume("run", inline=inline).summary
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert summary["training_steps"] > step + 10
    assert (summary["damaged_frames"], summary["updates_skipped"]) == (0, 0)
    unsaved = summary["ledger"]["unsaved"]
    assert 0 < unsaved < 5 if budget > 0.1 else unsaved == 5
    assert f"no room for {unsaved} of the 5 samples" in " ".join(summary["warnings"])
    assert not events("checkpoint/damaged")
    assert summary["rollout"]["beats"]


def test_a_crash_after_the_end_of_the_stream_ends_with_the_saved_weights():
    settings = "replay.checkpoint_budget=0", "limits.steps_after_end=40", KEEP_ALL
    steps = train(*settings).summary["training_steps"]
    crash_after(steps - 15)
    step = load().about["step"]
    summary = billow.resume("run", inline=True).summary
    assert (summary["status"], summary["training_steps"]) == ("ended", step)
