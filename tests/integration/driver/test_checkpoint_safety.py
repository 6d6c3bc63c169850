"""No error or signal costs a checkpoint, or leaves one that resumes to other weights."""

import errno
import itertools
import signal
from pathlib import Path

import pytest

import billow
from benchmarks.faults.mean_learner import Learner
from learners.replay import Shard
from tests.support.runs import use_single_steps
from transforms.normalise import RunningNormaliser
from workflow.commands.cli.app import main
from workflow.driver import launch
from workflow.driver.checkpoints import resume
from workflow.driver.checkpoints.best_checkpoint import BestCheckpoint
from workflow.driver.run import Run
from workflow.errors import DataError
from workflow.state.checkpoint import DIVERGED, revise_verdict
from workflow.state.ledger import Ledger

SHORT = "limits.max_steps=8", "learners.checkpoint_every=4"
LONGER, KEEP_BEST = "limits.max_steps=9", "validation.keep_best=true"


def fail_once(monkeypatch, owner, method, error, *, call=1):
    """Raise an error at the end of one call of a method."""
    original, calls = getattr(owner, method), itertools.count(1)

    def failing(*arguments, **options):
        result = original(*arguments, **options)
        if next(calls) == call:
            raise error("injected")
        return result

    monkeypatch.setattr(owner, method, failing)


def digest(place):
    return resume.find(place).facts["weights_digest"]


def names(folder):
    return sorted(path.name for path in (folder / "checkpoints").iterdir())


@pytest.mark.medium
@pytest.mark.parametrize(
    ("owner", "method", "error", "call"),
    [
        (Shard, "batch", DataError, 15),
        (RunningNormaliser, "merge", RuntimeError, 9),
        (Ledger, "trained_on", RuntimeError, 7),  # between an update and its count
    ],
)
def test_half_changed_state_costs_neither_the_weights_nor_an_exact_resume(
    reference_run, run_light, monkeypatch, owner, method, error, call
):
    whole = reference_run(*SHORT, light=True)
    use_single_steps(monkeypatch)
    fail_once(monkeypatch, owner, method, error, call=call)
    failed = run_light(*SHORT, "learners.keep_checkpoints=1", inline=True)
    newest = failed.summary["checkpoint"]
    assert newest["step"] > 4
    assert error.__name__ in newest["incomplete"]
    assert names(failed.folder) == ["step-000004", newest["name"]]
    summary = billow.resume(failed.folder, inline=True).summary
    for key in ("weights_digest", "loss_last", "samples"):
        assert summary[key] == whole.summary[key]
    assert summary["ledger"]["drawn"] == whole.summary["ledger"]["drawn"]
    assert names(failed.folder) == ["step-000008"]


@pytest.mark.medium
def test_a_comparison_that_is_due_on_resume_uses_the_loaded_weights(run_light):
    folder = run_light(*SHORT, inline=True).folder
    before = digest(folder)
    billow.resume(folder, LONGER, KEEP_BEST, inline=True)
    saved = resume.find(folder / "checkpoints/step-000008")
    assert saved.facts["weights_digest"] == before
    assert saved.facts["best"]["compared"] == 8


def test_a_comparison_that_is_due_on_resume_is_dropped_if_loading_fails(run_light, monkeypatch):
    def fail(self, state):
        raise DataError("injected")

    folder = run_light(*SHORT, "replay.prefetch=1", inline=True).folder  # no wait for replay
    before = digest(folder)
    monkeypatch.setattr(Learner, "load_state", fail)
    with pytest.raises(billow.RunFailed, match="injected"):
        billow.resume(folder, LONGER, KEEP_BEST, inline=True)
    assert digest(folder) == before


@pytest.mark.medium
@pytest.mark.parametrize("error", [RuntimeError, DataError])
def test_an_error_in_a_comparison_costs_neither_checkpoint_nor_summary(
    run_light, monkeypatch, error
):
    fail_once(monkeypatch, BestCheckpoint, "ranked", error)
    done = run_light(*SHORT, KEEP_BEST, inline=True)
    assert done.summary["status"] == "failed"
    assert "injected" in done.summary["reason"]
    assert names(done.folder) == ["step-000004"]


def test_a_stop_before_the_first_step_keeps_later_checkpoints(run_light):
    def stop():
        if run.learners.prepared():
            run.ask_to_stop(signal.SIGTERM)

    folder = run_light(*SHORT, inline=True).folder
    revise_verdict(folder, 8, {DIVERGED: True})
    saved = resume.find(folder / "checkpoints/step-000004")
    resume.prepare_folder(saved, None)
    built = launch.load_plan(folder / "config.yaml")
    run = Run(built, folder, inline=True, saved=saved, on_turn=stop)
    assert run.go()["reason"] == "by SIGTERM"
    assert names(folder) == ["step-000004", "undone-step-000008"]


@pytest.mark.medium
def test_a_resume_on_a_full_disk_keeps_the_config(run_light, monkeypatch):
    def full(path, text):
        path.write_bytes(b"")
        raise OSError(errno.ENOSPC, "No space left on device")

    folder = run_light(*SHORT, inline=True).folder
    before = (folder / "config.yaml").read_text()
    monkeypatch.setattr(Path, "write_text", full)
    with pytest.raises(billow.RunFailed, match="No space left"):
        billow.resume(folder, LONGER, inline=True)
    assert (folder / "config.yaml").read_text() == before
    assert not [*folder.glob(".config*")]


@pytest.mark.medium
def test_an_older_checkpoint_is_resumed_only_in_a_new_folder(run_light, tmp_path, capsys):
    folder = run_light(*SHORT, inline=True).folder
    before = digest(folder)
    command = ["run", "--resume", str(folder / "checkpoints/step-000004"), "--inline", LONGER]
    assert main(command) == 2
    assert "would delete the later step-000008" in capsys.readouterr().err
    assert main([*command, "--out", str(tmp_path / "branch")]) == 0
    assert (names(folder), digest(folder)) == (["step-000004", "step-000008"], before)
    assert (folder / "summary.json").exists()


@pytest.mark.medium
def test_a_resume_keeps_the_weights_of_a_damaged_checkpoint(run_light):
    folder = run_light(*SHORT, inline=True).folder
    final = folder / "checkpoints/step-000008"
    weights = (final / "weights.safetensors").read_bytes()
    (final / "resume.json").write_text("{")
    billow.resume(folder, "limits.max_steps=6", inline=True)
    assert names(folder) == ["damaged-step-000008", "step-000004", "step-000006"]
    assert (final.with_name("damaged-step-000008") / "weights.safetensors").read_bytes() == weights


def test_a_report_does_not_replace_a_model(run_light):
    folder = run_light(*SHORT, inline=True).folder
    model = folder / "checkpoints/step-000008/weights.safetensors"
    weights = model.read_bytes()
    assert main(["report", str(folder), "--out", str(model)]) == 2
    assert model.read_bytes() == weights
