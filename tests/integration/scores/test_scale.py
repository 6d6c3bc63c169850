"""The curve, the best checkpoint and the summary mean the same however the training data drifts."""

import re
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import torch

import billow
from tests.integration.contract.kit import NEXT, config, run, write
from tests.integration.scores.kit import (
    DRIFTS,
    PAIRS,
    evaluated,
    events,
    exported,
    identity,
    pair_config,
    pairs,
    perceptron,
    scaled_mse,
    stacked,
    vrmse,
)
from workflow.commands.cli.display.final_block import print_summary
from workflow.commands.evaluation.checkpoint_samples import stored_held_out_samples
from workflow.monitor.overview_reader import read_overview

EVERY = [
    "validation.evaluate_every=8",
    "learners.checkpoint_every=8",
    "learners.keep_checkpoints=9",
]
BEST = "validation.keep_best=true"
FROZEN = "learners.optimizer.lr=1e-12"
UNMASKED = PAIRS[0]


def check_against_exports(summary, outputs, fixed):
    """Score each checkpoint's export with NumPy, and compare all that the run reports."""
    checkpoints = sorted(Path("run/checkpoints").glob("step-*"))
    models = {int(path.name[5:]): exported(path) for path in checkpoints}
    curve = {event["step"]: event for event in events("learner/heldout_loss")}

    def held_out(checkpoint):
        return fixed or [outputs[s.iteration] for s in stored_held_out_samples(checkpoint)]

    def score(metric, step, samples):
        x, truth = stacked(samples)
        return metric(models[step].predict({"input": x})["target"], truth)

    assert len(models) >= 4
    for step, checkpoint in zip(models, checkpoints, strict=True):
        samples = held_out(checkpoint)
        assert curve[step]["samples"] == len(samples)
        assert curve[step]["value"] == pytest.approx(score(scaled_mse, step, samples), rel=1e-3)

    best = None
    for step, checkpoint in zip(models, checkpoints, strict=True):
        rivals = [step] if best is None else [best, step]
        best = min(rivals, key=lambda rival: score(scaled_mse, rival, held_out(checkpoint)))
    samples, last = held_out(checkpoints[-1]), max(models)
    assert summary["best"]["step"] == best
    assert summary["best"]["loss"] == pytest.approx(score(scaled_mse, best, samples), rel=1e-3)
    assert summary["loss_last"] == pytest.approx(score(scaled_mse, last, samples), rel=1e-3)
    scores = [summary["baselines"], *summary["other_scores"]][-1]  # new outputs may lead
    assert scores["value"] == pytest.approx(score(vrmse, best, samples), rel=1e-3)
    assert summary["validation"]["samples"] == scores["samples"] == len(samples)
    if not fixed:
        windows = [score(scaled_mse, last, [sample]) for sample in samples]
        assert summary["forgetting"]["losses"][-1] == pytest.approx(windows, rel=1e-3)


@pytest.mark.medium
@pytest.mark.parametrize("has_fixed_set", [False, True])
@pytest.mark.parametrize(("seed", "drift"), [(0, "grows"), (1, "shrinks"), (2, "shifts")])
def test_all_scores_are_those_of_the_exports(seed, drift, has_fixed_set):
    outputs = list(pairs(seed, 40, drift))
    fixed = list(pairs(100 + seed, 5)) if has_fixed_set else []
    data = [f"validation.data={write('fixed.bp5', fixed)}"] if fixed else []
    summary = run(pair_config(outputs), *EVERY, BEST, f"seed={seed}", *data)
    check_against_exports(summary, outputs, fixed)


@pytest.mark.slow
def test_all_scores_are_those_of_the_exports_on_ray():
    outputs, fixed = list(pairs(0, 40, "grows")), list(pairs(100, 5))
    data = f"validation.data={write('fixed.bp5', fixed)}"
    settings = pair_config(outputs)
    summary = billow.run(settings, *EVERY, BEST, data, "learners.ema=0.5", out="run").summary
    check_against_exports(summary, outputs, fixed)


def waves(drift, seed=0, outputs=40):
    u = np.random.default_rng(seed).normal(size=64)
    for step in range(outputs):
        amplitude, offset = DRIFTS[drift](step / outputs)
        yield {"u": offset + amplitude * np.roll(u, step)}


def persistence(drift, name="train.bp5", **model):
    source = {"contact": write(name, waves(drift))}
    return config(source, UNMASKED, NEXT, network={"use": identity}, **model)


def physical_and_plain(output, target, context):
    before = context.inputs["input"]
    change = context.physical(before) - context.physical(target)
    return {
        "total": (output - target).abs().mean(),
        "against_input": (before - target).abs().mean(),
        "physical": change.square().mean(),
    }


@pytest.mark.medium
def test_an_unchanged_function_has_one_loss_on_a_fixed_set_whatever_it_trains_on():
    u = np.array([output["u"] for output in waves("steady", seed=1, outputs=6)])
    data = f"validation.data={write('fixed.bp5', [{'u': frame} for frame in u])}"
    absolute = np.abs(np.diff(u, axis=0)).mean() / u[0].std()
    squares = np.square(np.diff(u, axis=0)).mean()
    expected = {"total": absolute, "against_input": absolute, "physical": squares}
    for drift in DRIFTS:
        settings = persistence(drift, f"{drift}.bp5", loss={"use": physical_and_plain})
        run(settings, *EVERY, FROZEN, data, out=drift)
        for event in events("learner/heldout_loss", drift):
            assert event["terms"] == pytest.approx(expected, rel=1e-4)
        assert not read_overview(Path(drift)).overview.changes


@pytest.mark.medium
@pytest.mark.parametrize("drift", ["grows", "shrinks", "shifts"])
def test_an_unchanged_function_neither_learns_nor_forgets(drift):
    summary = run(persistence(drift), *EVERY, FROZEN)
    curve = events("learner/heldout_loss")
    assert [e["value"] for e in curve] == pytest.approx([curve[0]["value"]] * len(curve), rel=1e-3)
    assert summary["forgetting"]["backward_transfer"] == pytest.approx(0, abs=1e-4)
    steps = [b["step"] for a, b in pairwise(curve) if a["samples"] != b["samples"]]
    changes = read_overview(Path("run")).overview.changes
    assert changes == [(step, "other validation samples") for step in steps] != []


@pytest.mark.medium
def test_a_resumed_run_reports_the_same_scores():
    settings = pair_config(pairs(0, 40, "grows"))
    whole = run(settings, *EVERY, BEST, out="whole")
    run(settings, *EVERY, BEST, "limits.max_steps=16")
    resumed = billow.resume("run", "limits.max_steps=null", inline=True).summary
    for key in ("loss_last", "best", "baselines", "validation"):
        assert resumed[key] == whole[key]


@pytest.mark.medium
def test_evaluate_repeats_the_numbers_of_the_final_block(capsys):
    outputs = list(pairs(0, 24)) + list(pairs(1, 24, "shifts"))
    summary = run(pair_config(outputs), *EVERY, BEST, "learners.ema=0.5")
    print_summary(summary, Path("run"))
    block = capsys.readouterr().out
    last = str(sorted(Path("run/checkpoints").glob("step-*"))[-1])
    scores = evaluated(last)["one_step"]
    assert (
        re.search(r"validation loss (\S+) on 8 samples", capsys.readouterr().out)[1]
        == (re.search(r"validation +loss (\S+) \(untrained: \S+\) on 8 samples", block)[1])
    )
    assert scores == {"model": pytest.approx(summary["baselines"]["value"], rel=1e-5), "samples": 8}
    assert "VRMSE of target on 8 samples" in block
    evaluated("run")
    text = capsys.readouterr().out
    assert f"validation loss {summary['best']['loss']:.4g} on 8 samples" in text
    assert "validation.windows=16" in text
    assert "optimistic" in text
    assert "optimistic" in block


@dataclass(frozen=True)
class OwnLoss:
    """A plug-in, whose loss is in the units of its statistics."""

    def needs(self):
        return {"input": None, "target": None}

    def build(self):
        return perceptron()

    def losses(self, network, arrays, generator):
        return (network(arrays["input"]) - arrays["target"]).square().mean()


@dataclass(frozen=True)
class Predicting(OwnLoss):
    target = "target"

    def predict(self, network, arrays):
        return {"target": network(arrays["input"])}


def plug_in_run(model):
    outputs = list(pairs(0, 16)) + list(pairs(1, 30, "grows"))
    settings = pair_config(outputs)
    settings["learners"]["model"] = {"use": model}
    return run(settings, *EVERY, BEST, f"validation.data={write('fixed.bp5', pairs(2, 5))}")


@pytest.mark.medium
def test_a_plug_in_is_ranked_by_its_predictions_when_its_units_move(capsys):
    summary = plug_in_run(Predicting)
    x, truth = stacked(list(pairs(2, 5)))
    errors = {
        int(path.name[5:]): vrmse(exported(path).predict({"input": x})["target"], truth)
        for path in Path("run/checkpoints").glob("step-*")
    }
    assert summary["best"]["step"] == min(errors, key=errors.get) != max(errors)
    assert summary["loss_last"] < summary["best"]["loss"]  # which would have misled
    assert "other units" in dict(read_overview(Path("run")).overview.changes).values()
    print_summary(summary, Path("run"))
    assert "its scale followed the data" in capsys.readouterr().out


@pytest.mark.medium
def test_a_plug_in_without_predictions_is_told_that_its_ranking_is_unsound(caplog):
    plug_in_run(OwnLoss)
    assert "keep_best compares losses in different units" in caplog.text


class Small(torch.nn.Conv1d):
    """Stands in for a network on a device that has room for three samples."""

    def __init__(self):
        super().__init__(1, 2, 1)

    def forward(self, x):
        assert len(x) <= 3
        return super().forward(x)


def largest_error(model, samples, step):
    error = np.abs(model.predict(samples)["target"] - samples["target"]).max()
    return {"error": error, "own": model.losses(samples)["total"], "count": len(samples["input"])}


@pytest.mark.medium
def test_the_network_gets_no_more_samples_in_validation_than_in_training():
    settings = pair_config(pairs(0, 12))
    settings["learners"]["model"]["network"] = {"use": Small}
    settings["callbacks"] = [{"use": largest_error}]
    fixed = list(pairs(1, 40))
    summary = run(settings, "replay.batch_size=3", BEST, f"validation.data={write('f.bp5', fixed)}")
    assert (summary["status"], summary["warnings"]) == ("ended", [])
    x, truth = stacked(fixed)
    model = exported("run")
    prediction = np.concatenate([model.predict({"input": one[None]})["target"] for one in x])
    assert summary["loss_last"] == pytest.approx(scaled_mse(prediction, truth), rel=1e-4)
    numbers = events("callback/numbers")[-1]["terms"]
    assert numbers["count"] == 40
    assert numbers["error"] == pytest.approx(np.abs(prediction - truth).max(), rel=1e-4)
    assert evaluated("run")["samples"] == 40
