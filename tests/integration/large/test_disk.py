"""Periodic checkpoints keep to their budget, a stop saves everything, and a crash costs no step."""

import shutil
import threading
from pathlib import Path

import pytest

import billow
from tests.integration.large import kit
from tests.integration.pytorch.kit import events, load
from workflow.commands.cli.display.final_block import print_summary
from workflow.data.arrays import stored
from workflow.driver.checkpoints import resume
from workflow.state import checkpoint
from workflow.state.checkpoint import list_checkpoints, read_resume_state, verify_checkpoint
from workflow.training.validation.work_budget import Share

pytestmark = pytest.mark.medium

GRID = (256, 256)
FRAME_BYTES = 4 * 256 * 256
OUTPUTS = 120
SETTINGS = "replay.reservoir=3", "replay.recent=2", "learners.checkpoint_every=10"
KEEP_ALL = "learners.keep_checkpoints=99"
MOMENTUM = (
    "learners.count=3",
    "reducer={rule: median, momentum: 0.5}",
    "replay.batches_per_sample=3",
)


def train(*overrides, out="run", size=16, inline=True):
    config = kit.config(0.05, outputs=OUTPUTS, grid=GRID, size=size, rate=0.1)
    return billow.run(config, *SETTINGS, *overrides, out=out, inline=inline)


@pytest.fixture(autouse=True)
def short_rollouts(monkeypatch):
    monkeypatch.setattr("workflow.training.validation.work_budget.FINAL", Share(0, 2**17))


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
    ("budget", "size", "more", "inline"),
    [
        (0, 16, (), True),
        (0.15, 16, MOMENTUM, True),
        (0.02, 128, ("validation.keep_best=true",), True),
        pytest.param(0.15, 16, (), False, marks=pytest.mark.slow),
    ],
)
def test_after_a_crash_the_source_is_read_again(budget, size, more, inline, request):
    if not inline:
        request.getfixturevalue("ray_session")
    settings = f"replay.checkpoint_budget={budget}", KEEP_ALL, *more
    whole = train(*settings, size=size, inline=inline).summary
    losses = [event["value"] for event in events("learner/loss")]
    crash_after(25)
    assert not is_whole(list_checkpoints(Path("run"))[0])
    summary = billow.resume("run", inline=inline).summary
    for key in ("status", "training_steps", "weights_digest", "loss_last", "best", "ledger"):
        assert summary[key] == whole[key]
    assert [event["value"] for event in events("learner/loss")] == losses


@pytest.mark.parametrize("budget", [0, 0.15])
def test_without_its_samples_a_run_takes_the_due_steps_on_later_ones(budget, monkeypatch):
    monkeypatch.setattr(resume, "_can_read_again", lambda plan, saved: False)
    whole = train(f"replay.checkpoint_budget={budget}", KEEP_ALL).summary
    crash_after(45)
    summary = billow.resume("run", inline=True).summary
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert summary["training_steps"] == whole["training_steps"]
    assert (summary["damaged_frames"], summary["updates_skipped"]) == (0, 0)
    unsaved = summary["ledger"]["unsaved"]
    assert 0 < unsaved < 5 if budget else unsaved == 5
    assert f"no room for {unsaved} of the 5 samples" in " ".join(summary["warnings"])
    assert not events("checkpoint/damaged")


def test_once_the_stream_has_ended_a_checkpoint_has_all_frames():
    whole = train("replay.checkpoint_budget=0", "limits.steps_after_end=40", KEEP_ALL).summary
    crash_after(whole["training_steps"] - 38)
    assert is_whole(list_checkpoints(Path("run"))[0])
    summary = billow.resume("run", inline=True).summary
    assert summary["weights_digest"] == whole["weights_digest"]


def test_steps_that_are_lost_for_good_fail_the_run():
    steps = train("limits.steps_after_end=40", KEEP_ALL).summary["training_steps"]
    crash_after(steps - 15)
    newest = list_checkpoints(Path("run"))[0]
    shutil.rmtree(newest / "frames")
    step = load().about["step"]
    for _ in range(2):
        with pytest.raises(billow.RunFailed, match=f"lost {steps - step} of its planned steps"):
            billow.resume("run", inline=True)
    assert load().about["step"] == step


def write_series(outputs):
    for number, field in enumerate(kit.frames(max(outputs) + 1, GRID)):
        if number in outputs:
            with billow.Writer(f"u_{number}.bp5") as writer:
                writer.write(number, {"u": field})


def test_new_outputs_are_trained_on_although_earlier_files_are_gone():
    write_series(range(60))
    files = "source={contact: u_%T.bp5}"
    whole = train(files, "replay.checkpoint_budget=0", KEEP_ALL).summary
    crash_after(25)
    for number in range(15):
        shutil.rmtree(f"u_{number}.bp5")
    summary = billow.resume("run", inline=True).summary
    assert summary["training_steps"] == pytest.approx(whole["training_steps"], abs=3)
