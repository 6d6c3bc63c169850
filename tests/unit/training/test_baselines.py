"""Baselines in validation, on data whose errors are known."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from transforms.normalise import RunningNormaliser
from workflow.data.types import Box, Sample
from workflow.scoring.distributions import crps
from workflow.scoring.phases import TimeSpans
from workflow.training.validation.baselines import make_comparison
from workflow.training.validation.neighbours import neighbour_score
from workflow.training.validation.scoring import Normalisation

METHOD = object  # any callable: a comparison calls only the learner


def compare(model, frames=0, **arrays):
    box, normaliser, moments = Box(index=0, offset=(0,), extent=(1,)), RunningNormaliser(), {}
    rows = [dict(zip(arrays, row, strict=True)) for row in zip(*arrays.values(), strict=True)]
    samples = [Sample(stream="s", iteration=0, time_s=0.0, box=box, arrays=row) for row in rows]
    for sample in samples:
        moments = normaliser.merge(moments, normaliser.measure(sample))
    normalisation = Normalisation(normaliser, moments)
    return make_comparison(SimpleNamespace(**model), samples, normalisation, frames=frames)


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
    found = compare(model, 1, input=field + 0.1, target=field)
    result = found.apply(lambda arrays: {"target": arrays["target"] + 0.5})
    unit = np.mean(1 / field.std(axis=(2, 3)))
    assert result.baselines == pytest.approx({"persistence": 0.1 * unit, "mean": 1})
    assert result.value == pytest.approx(0.5 * field.std() * unit)
    assert result.beaten_by == ["persistence"]
    other = compare(model, input=field + 0.1, target=field)
    assert list(other.apply(dict).baselines) == ["input", "mean"]


def test_single_numbers_get_their_error_in_physical_units():
    values = 7 * normal(5, 1)
    found = compare({"inputs": ("input",), "target": "target"}, input=values, target=values)
    result = found.apply(lambda arrays: {"target": arrays["target"] + 0.5})
    assert (result.metric, result.samples) == ("RMSE of target", 5)
    assert result.value == pytest.approx(0.5 * values.std())
    assert result.baselines == pytest.approx({"mean": values.std()})


@pytest.mark.medium
def test_a_run_reports_that_an_untrained_model_loses(run_small, capsys):
    from workflow.commands.cli.display.final_block import print_summary

    run = run_small("learners.optimizer.lr=1.0e-9", "replay.batches_per_sample=0.5", inline=True)
    assert "one Gaussian" in run.summary["baselines"]["beaten_by"]
    print_summary(run.summary, run.folder)
    assert "The model LOSES to" in capsys.readouterr().out


def test_persistence_uses_the_latest_frame_of_a_history():
    field = normal(4, 1, 8)
    stacked = np.concatenate([field + 5, field + 0.1, 0 * field], axis=1)
    found = compare({"inputs": ("input",), "target": "target"}, 2, input=stacked, target=field)
    expected = np.mean(0.1 / field.std(axis=2))
    assert found.apply(dict).baselines["persistence"] == pytest.approx(expected)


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
    shards = [{"data/u": clouds[[i]] + 0.25, "data/light": flows[[i]]} for i in range(3)]
    search = found.search().score([*map(found.search(), [*shards, {}])])
    searched = [*map(search, [*shards, {}])]
    assert neighbour_score(searched[:1]) == {"nearest spectrum": (0.25 + 0.75 + 4.75) / 3}
    assert neighbour_score(searched) == {"nearest spectrum": pytest.approx(0.25)}


def test_a_run_that_began_without_recording_its_times_has_no_phases():
    box = Box(index=0, offset=(0,), extent=(1,))
    sample = Sample(stream="s#2", iteration=0, time_s=50.0, box=box, arrays={})
    new, resumed = TimeSpans(), TimeSpans()
    resumed.load_state({})
    for spans in (new, resumed):
        spans.add("s", None, 40.0)
        spans.add("s#2", None, 100.0)
        spans.load_state(spans.state())
    assert new.phase_of(sample) == ("early", 40, 60)
    assert resumed.phase_of(sample) is None
