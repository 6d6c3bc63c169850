"""Baselines in validation, on data whose errors are known."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from transforms.normalise import RunningNormaliser
from workflow.scores import crps
from workflow.training.validation.baselines import make_comparison
from workflow.training.validation.scoring import Normalisation
from workflow.types import Box, Sample

METHOD = object  # any callable: a comparison calls only the learner


def compare(model, **arrays):
    box, normaliser, moments = Box(index=0, offset=(0,), extent=(1,)), RunningNormaliser(), {}
    rows = [dict(zip(arrays, row, strict=True)) for row in zip(*arrays.values(), strict=True)]
    samples = [Sample(stream="s", iteration=0, time_s=0.0, box=box, arrays=row) for row in rows]
    for sample in samples:
        moments = normaliser.merge(moments, normaliser.measure(sample))
    return make_comparison(SimpleNamespace(**model), samples, Normalisation(normaliser, moments))


def normal(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape)


def test_crps_of_few_draws_is_unbiased():
    expected = (math.sqrt(2) - 1) / math.sqrt(math.pi)  # of N(0, 1) at its mean
    assert crps(normal(3, 50_000), np.zeros(50_000)).mean() == pytest.approx(expected, rel=0.02)


def test_copying_the_input_scores_the_floor_in_physical_units():
    beams = np.sort(5 * np.sign(normal(8, 2048, 1)), axis=1)  # the order must not matter
    found = compare({"cloud": "u", "reconstruct": METHOD}, u=beams)
    result = found.apply(lambda arrays: {"clouds": arrays["u"]})
    assert 0 < result.value == pytest.approx(result.floor, rel=1e-3)
    assert result.baselines == pytest.approx({"box mean": 5, "one Gaussian": 2.68}, rel=0.02)
    assert result.beaten_by == []
    assert found.apply(lambda arrays: {"clouds": arrays["u"] * 0.2}).beaten_by == ["one Gaussian"]
    assert found.apply(lambda arrays: {"way": "failed"}) is None


def test_a_perfect_posterior_scores_the_floor():
    centres = normal(64, 1, 1, seed=1)
    clouds = centres + normal(64, 256, 1)
    found = compare({"cloud": "u", "draw": METHOD}, u=clouds)
    drawn = np.concatenate([centres] * 4) + normal(256, 256, 1, seed=2)
    result = found.apply(lambda arrays: {"clouds": (drawn - clouds.mean()) / clouds.std()})
    assert result.value == pytest.approx(result.floor, rel=0.2)
    blind = centres.std() / math.sqrt(math.pi)
    assert result.baselines["random box"] == pytest.approx(blind, rel=0.1)


def test_persistence_is_not_helped_by_the_normalisation_of_the_input():
    model, field = {"inputs": ("input",), "target": "target"}, normal(4, 1, 8, 8)
    found = compare(model, input=field + 0.1, target=field)
    result = found.apply(lambda arrays: {"target": arrays["target"] + 0.5})
    assert result.baselines == pytest.approx({"persistence": 0.1 / field.std(), "mean": 1})
    assert (result.value, result.beaten_by) == (pytest.approx(0.5), ["persistence"])
    other = compare(model, input=normal(4, 2), target=field)
    assert list(other.apply(dict).baselines) == ["mean"]


def test_a_run_reports_that_an_untrained_model_loses(run_small, capsys):
    from workflow.cli.final_block import print_summary

    run = run_small("learners.optimizer.lr=1.0e-9", "replay.batches_per_sample=0.5", inline=True)
    assert "one Gaussian" in run.summary["baselines"]["beaten_by"]
    print_summary(run.summary, run.folder)
    assert "The model LOSES to" in capsys.readouterr().out


def test_persistence_uses_the_latest_frame_of_a_history(monkeypatch):
    monkeypatch.setattr(RunningNormaliser, "history", 2, raising=False)
    field = normal(4, 1, 8)
    stacked = np.concatenate([field + 5, field + 0.1, 0 * field], axis=1)
    found = compare({"inputs": ("input",), "target": "target"}, input=stacked, target=field)
    assert found.apply(dict).baselines["persistence"] == pytest.approx(0.1 / field.std())


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_one_value_that_is_not_finite_loses_to_every_baseline(bad):
    found = compare({"cloud": "u", "reconstruct": METHOD}, u=normal(2, 4096, 1))

    def imagine(arrays):
        arrays["u"][0, 0] = bad
        return {"clouds": arrays["u"]}

    result = found.apply(imagine)
    assert (result.value, result.beaten_by) == (math.inf, ["box mean", "one Gaussian"])


def test_the_flow_column_is_compared_with_the_box_of_the_nearest_spectrum():
    flows, clouds = np.array([[0.0], [1.0], [5.0]]), np.zeros((3, 8, 3))
    clouds[..., 2] = flows
    model = {"cloud": "u", "draw": METHOD, "flow_column": 2, "spectra": {"light": 1}}
    found = compare(model, u=clouds, light=flows)
    result = found.apply(lambda arrays: {"clouds": arrays["u"]})
    assert result.metric == "CRPS of u[2]"
    assert result.baselines["nearest spectrum"] == pytest.approx((1 + 1 + 4) / 3)
