"""A diverged run fails, says so everywhere, and stands for its last good checkpoint."""

import itertools
import json
import math
import time
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

import billow
from tests.support.user_code import HERE, wave_config
from workflow.commands.cli.app import main
from workflow.driver.checkpoints.checkpointer import Checkpointer
from workflow.monitor.page.saved_page import render_page
from workflow.monitor.page.state import PageState
from workflow.state.checkpoint import list_checkpoints, read_metadata
from workflow.state.divergence import DIVERGED_FACTOR, has_risen

TWO_LAYERS = f"learners.model.network.use={__name__}:two_layers"


@pytest.fixture(autouse=True)
def every_checkpoint(monkeypatch):
    """Wait for each write. On a slow disk, a run on Ray would take the next checkpoint later."""
    turn = Checkpointer.turn

    def turn_and_wait(checkpointer):
        turn(checkpointer)
        checkpointer._complete_snapshot()
        checkpointer.wait()

    monkeypatch.setattr(Checkpointer, "turn", turn_and_wait)


def exploding(folder, after, factor):
    optimizer = {"use": f"{HERE}:Exploding", "lr": 0.05, "after": after, "factor": factor}
    return wave_config(folder, optimizer=optimizer, checkpoint_every=10, keep_checkpoints=1)


def two_layers():
    return torch.nn.Sequential(torch.nn.Conv1d(2, 8, 1), torch.nn.Conv1d(8, 2, 1))


def kept(folder):
    return [path.name for path in list_checkpoints(folder)]


def fail(config, *overrides, out):
    """Return the run that has diverged."""
    with pytest.raises(billow.RunFailed, match="The run diverged"):
        billow.run(config, *overrides, out=out, inline=True)
    return billow.load_run(out)


@pytest.mark.parametrize(
    ("first", "last", "as_trained", "expected"),
    [
        (1, 100, 100, False),
        (1, 101, 101, True),
        (1, math.nan, math.nan, True),
        (1, -math.inf, 1, True),
        (-1, -3, -3, False),
        (-1, 2, 2, False),
        (-1, 200, 200, True),
        (0, 0, 0, False),
        (1e-14, 1e-3, 1e-3, False),
        (1e-14, 1, 1, True),
        (0.1, 1e9, 1e-3, False),
    ],
)
def test_the_criterion(first, last, as_trained, expected):
    assert has_risen(first, last, as_trained=as_trained, factor=DIVERGED_FACTOR) is expected


@pytest.mark.medium
@pytest.mark.parametrize("factor", [1.2, 1e4], ids=["large", "non-finite"])
@pytest.mark.parametrize("where", ["inline", pytest.param("ray", marks=pytest.mark.slow)])
def test_the_last_good_checkpoint_is_kept_and_named(tmp_path, capsys, request, factor, where):
    flags = ["--inline"] if where == "inline" else request.getfixturevalue("ray_session") or []
    folder, name = tmp_path / "run", "step-000030"
    assert main(["run", str(exploding(tmp_path, 30, factor)), "--out", str(folder), *flags]) == 3
    run = billow.load_run(folder)
    assert run.state == "failed"
    assert run.summary["divergence"]["last_good_checkpoint"] == kept(folder)[-1] == name
    news = PageState(folder).news(0, time.time())
    assert news["diverged"]
    assert sum("diverged" in text for kind, text in news["problems"] if kind == "fault") == 1
    assert news["headline"]["steps"] == run.summary["training_steps"]
    for text in (capsys.readouterr().out, json.dumps(news["words"]), render_page(folder)):
        assert "diverged" in text
        assert f"the last good checkpoint is {name}" in text
    assert billow.load_model(folder, trust="tests").about["step"] == 30
    again = billow.resume(folder, "learners.optimizer.after=1000", inline=True).summary
    assert again["divergence"] is None
    assert again["status"] == "ended"
    assert kept(folder) == [f"step-{again['training_steps']:06d}"]


@pytest.mark.medium
@pytest.mark.parametrize("keep_best", ["false", "true"])
def test_every_command_takes_the_last_good_checkpoint(tmp_path, capsys, keep_best):
    config = exploding(tmp_path, 30, 1.2)
    folder = fail(config, f"validation.keep_best={keep_best}", out=tmp_path / "run").folder
    good = folder / "checkpoints/step-000030"
    weights = load_file(good / "weights.safetensors")

    exported = load_file(billow.export(folder, tmp_path / "model.safetensors", allow_failing=True))
    np.testing.assert_equal({name: exported[f"weights/{name}"] for name in weights}, weights)

    scores = [billow.evaluate(one, out=tmp_path / f"of-{one.name}") for one in (folder, good)]
    assert scores[0]["rollout"] == scores[1]["rollout"]

    capsys.readouterr()
    infer = ["infer", str(folder), "--on", str(tmp_path / "wave.bp5"), "--actors=0", "--plain"]
    assert main([*infer, "--out", str(tmp_path / "predictions.bp5")]) == 0
    assert "step 30" in capsys.readouterr().out

    unchanged = "learners.optimizer={use: 'torch.optim:SGD', lr: 0}", "limits.max_steps=1"
    start = f"learners.model.init_from={folder}"
    tuned = billow.run(config, *unchanged, start, out=tmp_path / "tuned", inline=True)
    (checkpoint,) = list_checkpoints(tuned.folder)
    for name, array in load_file(checkpoint / "weights.safetensors").items():
        if name.endswith(("weight", "bias")):  # the others are a batch norm's statistics
            np.testing.assert_array_equal(array, weights[name])


@pytest.mark.medium
@pytest.mark.parametrize("keep_best", ["false", "true"])
def test_a_folder_without_a_good_checkpoint_is_refused(tmp_path, caplog, keep_best):
    config, best = exploding(tmp_path, 0, 1.2), f"validation.keep_best={keep_best}"
    run = fail(config, best, out=tmp_path / "run")
    assert run.summary["divergence"]["last_good_checkpoint"] is None
    folder, before = str(run.folder), kept(run.folder)
    start = f"learners.model.init_from={folder}"
    for use in (
        lambda: billow.export(folder, tmp_path / "model.safetensors"),
        lambda: billow.evaluate(folder),
        lambda: billow.load_model(folder, trust="tests"),
        lambda: billow.resume(folder, inline=True),
        lambda: billow.run(config, start, out=tmp_path / "tuned", inline=True),
    ):
        with pytest.raises(billow.BillowError, match="has diverged, and has no good checkpoint"):
            use()
    files = "--on", str(tmp_path / "wave.bp5"), "--out", str(tmp_path / "predictions.bp5")
    assert main(["infer", folder, *files, "--actors=0"]) == 2
    assert main(["run", str(config), best, "--out", folder, "--continue", "--inline"]) == 2
    assert kept(run.folder) == before

    billow.load_model(list_checkpoints(run.folder)[0], trust="tests")
    assert f"{before[0]} have diverged" in caplog.text


@pytest.mark.medium
def test_a_checkpoint_on_the_way_to_divergence_is_not_the_last_good_one(tmp_path):
    run = fail(exploding(tmp_path, 37, 1.01), "learners.keep_checkpoints=99", out=tmp_path / "run")
    rising = read_metadata(run.folder / "checkpoints/step-000040")
    assert 2 < rising["held_out_loss"] / run.summary["loss_first"] < 100
    assert billow.load_model(run.folder, trust="tests").about["step"] == 30


@pytest.mark.medium
@pytest.mark.parametrize("factor", [1e3, 1e38], ids=["large", "infinite"])
def test_a_divergence_in_the_last_step_is_not_delivered(tmp_path, factor):
    run = fail(exploding(tmp_path, 33, factor), "limits.max_steps=35", out=tmp_path / "run")
    assert run.summary["divergence"]["last_good_checkpoint"] == "step-000030"
    assert billow.load_model(run.folder, trust="tests").about["step"] == 30


@pytest.mark.medium
def test_the_final_validation_marks_a_checkpoint_that_has_no_verdict(tmp_path, monkeypatch):
    verdict = Checkpointer._verdict

    def unless_late(checkpointer, snapshot, digest):
        return {} if snapshot.step > 30 else verdict(checkpointer, snapshot, digest)

    monkeypatch.setattr(Checkpointer, "_verdict", unless_late)
    run = fail(exploding(tmp_path, 30, 1.2), out=tmp_path / "run")
    assert billow.load_model(run.folder, trust="tests").about["step"] == 30


@pytest.mark.medium
def test_a_run_without_a_final_validation_has_the_verdict_of_its_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("workflow.driver.conclusion.Conclusion._validate", lambda self: True)
    run = fail(exploding(tmp_path, 30, 1.2), out=tmp_path / "run")
    assert run.summary["divergence"]["last_good_checkpoint"] == "step-000030"


@pytest.mark.medium
@pytest.mark.parametrize("recovers", [False, True])
def test_a_divergence_lasts_until_the_loss_is_good_again(tmp_path, monkeypatch, recovers):
    step, taken, sound = torch.optim.SGD.step, itertools.count(1), []

    @torch.no_grad()
    def explode_for_a_while(optimizer):
        number, parameters = next(taken), optimizer.param_groups[0]["params"]
        if number <= 30:
            step(optimizer)
            sound[:] = [parameter.clone() for parameter in parameters]
            return
        factor = 1e3 if number <= 40 else float(recovers)  # with 0, it predicts the mean
        for parameter, values in zip(parameters, sound, strict=True):
            parameter.copy_(factor * values)

    monkeypatch.setattr(torch.optim.SGD, "step", explode_for_a_while)
    config = wave_config(tmp_path, optimizer={"use": "torch.optim:SGD", "lr": 0.05})
    with nullcontext() if recovers else pytest.raises(billow.RunFailed, match="only come back"):
        billow.run(
            config, "learners.checkpoint_every=10", TWO_LAYERS, out=tmp_path / "run", inline=True
        )
    steps = billow.load_run(tmp_path / "run").summary["training_steps"]
    model = billow.load_model(tmp_path / "run", trust="tests")
    assert model.about["step"] == (steps if recovers else 30)


@pytest.mark.medium
def test_a_divergence_of_pipeline_stages_is_found(tmp_path):
    config = wave_config(tmp_path, checkpoint_every=10, count=2, stages={"count": 2})
    jump = "{use: 'torch.optim.lr_scheduler:MultiStepLR', milestones: [22], gamma: 3000}"
    run = fail(
        config,
        TWO_LAYERS,
        "limits.steps_after_end=30",
        f"learners.schedule={jump}",
        out=tmp_path / "run",
    )
    assert run.summary["divergence"]["last_good_checkpoint"] == "step-000020"
    assert billow.load_model(run.folder, trust="tests").about["step"] == 20
