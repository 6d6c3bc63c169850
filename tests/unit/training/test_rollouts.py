"""Rollouts of a field that grows by 1 per step, with a model that adds another number."""

import itertools
import math
from types import SimpleNamespace

import numpy as np
import pytest

from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.drift_and_power import DriftAndPower
from workflow.scoring.rollout_verdict import HorizonErrors, RolloutVerdict
from workflow.training.validation import rollouts
from workflow.training.validation.previews import FieldPreview
from workflow.training.validation.rollout_monitor import RolloutMonitor
from workflow.training.validation.scoring import Normalisation
from workflow.types import Box, Member, Sample
from workflow.windows import Instant, ModelStep
from workflow.windows.trajectories import Spacing

FIELD = np.linspace(0, 1, 6, dtype=np.float32)[None]


def sample(end, *, history=1, steps=1, field=FIELD):
    """Return the window that ends at a time, which is also its given channel."""
    frames = [field + t for t in range(end - history - steps + 1, end + 1)]
    times = [np.full_like(field, t) for t in range(end - steps + 1, end + 1)]
    arrays = {
        "input": np.concatenate([*frames[:history], *times]),
        "target": np.stack(frames[history:]) if steps > 1 else frames[-1],
    }
    box, member = Box(index=0, offset=(0,), extent=(6,)), Member(index=0, step=end)
    return Sample(stream="s", iteration=end, time_s=end, box=box, arrays=arrays, member=member)


def roll_out(samples, predict, *, history=1, within_s=math.inf, tolerance=0.01, **spacing):
    monitor = RolloutMonitor(None, None, history)
    step = ModelStep(tolerance=tolerance).fixed(Instant(1, 1.0))
    monitor.spacing = lambda: Spacing(step=step, history=history, **spacing)
    preview = FieldPreview(
        "s", samples[0].arrays, Normalisation(None, {}), history, {"target": "u"}
    )
    request = monitor.request(samples, preview, CellWeights(), rollouts.TimeLimit(within_s))
    return request.apply(lambda arrays: {"target": predict(arrays["input"])})


def adding(number):
    return lambda inputs: np.nan_to_num(inputs[:, -2:-1]) + number


@pytest.mark.parametrize("hole", [False, True])
@pytest.mark.parametrize("history", [1, 2])
def test_the_error_accumulates_within_and_between_samples(history, hole):
    field = np.where((FIELD == 0) & hole, np.nan, FIELD)
    times = []

    def predict(inputs):
        times.append(inputs[0, -1, 0])
        return adding(1.25)(inputs)

    samples = [sample(end, history=history, steps=2, field=field) for end in (2, 3, 9)]
    result = roll_out(samples, predict, history=history, unforced=True)
    expected = [(n, 0.25 * n / np.nanstd(field), n / np.nanstd(field)) for n in (1, 2, 3, 8, 9)]
    np.testing.assert_allclose(result.errors, expected, rtol=1e-5)
    assert times[:11] == pytest.approx([*range(1, 10), 9, 9])
    assert result.pictures.events[0]["label"] == "rollout of 9 steps, member 0, time 9"


@pytest.mark.parametrize(
    ("spacing", "steps"), [({}, 3), ({"tolerance": 1}, 3), ({"apart": True, "unforced": True}, 2)]
)
def test_a_rollout_crosses_neither_unknown_forcing_nor_patches(spacing, steps):
    samples = [sample(end, steps=2) for end in (2, 3, 9)]
    assert roll_out(samples, adding(1), **spacing).verdict.useful_steps == steps


def test_the_range_is_watched_beyond_the_data():
    samples = [sample(end) for end in range(1, 10)]  # from 0 to 10, so 20 is the bound
    verdict = roll_out(samples, adding(0.9)).verdict
    assert (verdict.useful_steps, verdict.steps_in_range, verdict.leaves_range) == (9, 21, True)
    verdict = roll_out(samples, adding(0.1)).verdict
    assert (verdict.steps_in_range, verdict.fails) == (100, False)


@pytest.mark.parametrize("outputs", [[1, np.nan], [1]], ids=["not finite", "raises"])
def test_a_diverged_rollout_stays_infinite(outputs):
    left = [*outputs]
    result = roll_out([sample(4, steps=4)], lambda inputs: adding(left.pop(0))(inputs))
    assert [errors.model for errors in result.errors] == [0, math.inf, math.inf, math.inf]
    assert (result.verdict.loses.steps, result.verdict.steps_in_range) == (2, 1)


def test_the_time_limit_ends_a_rollout_and_is_named(monkeypatch):
    monkeypatch.setattr(rollouts, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    verdict = roll_out([sample(end) for end in range(1, 50)], adding(1), within_s=10).verdict
    assert (verdict.useful_steps, verdict.notes) == (10, (rollouts.OUT_OF_TIME,))


def test_a_model_that_is_persistence_but_for_rounding_does_not_beat_it():
    verdict = roll_out([sample(4, steps=4)], adding(1e-6)).verdict
    assert (verdict.useful_steps, verdict.recovers) == (0, None)


def test_a_sample_may_be_longer_than_any_other_rollout(monkeypatch):
    monkeypatch.setattr(rollouts, "FURTHEST", 3)
    assert roll_out([sample(5, steps=5)], adding(1)).verdict.useful_steps == 5


def test_an_output_of_another_shape_has_no_rollout():
    result = roll_out([sample(1)], lambda inputs: inputs)
    assert result.verdict is None
    assert "cannot compare shape" in result.pictures.problem


@pytest.mark.parametrize(
    ("model", "useful"), [([0.1] * 4, 4), ([0.1, 3, 0, 0], 1), ([1, 2, 0, 1], 0), ([0.6] * 4, 2)]
)
def test_only_an_accurate_model_outlasts_a_wave_that_returns(model, useful):
    errors = [*map(HorizonErrors, range(1, 5), model, [1, 2, 0, 1])]
    assert RolloutVerdict.of_errors(errors).useful_steps == useful


def test_a_loss_at_a_quiet_start_does_not_hide_a_later_gain():
    verdict = RolloutVerdict.of_errors([HorizonErrors(1, 0.02, 0.01), HorizonErrors(9, 0.1, 1)])
    assert verdict.sentences() == [
        "The model LOSES to persistence from the first step (VRMSE 0.02 against 0.01).",
        "At step 9 it beats persistence (VRMSE 0.1 against 1).",
    ]


@pytest.mark.parametrize("periodic", [True, False])
def test_drift_and_power_are_those_of_known_waves(periodic):
    y, x = np.mgrid[:64, :64] * 2 * np.pi / 64
    long, medium, short = np.sin(4 * x), np.sin(12 * y), np.sin(20 * (x + y))
    truth = (5 + long + medium + short)[None]
    scores = DriftAndPower(periodic)
    scores.add(1, truth, truth, None)
    scores.add(2, (5.5 + long + 0.5 * medium + 3 * short)[None], truth, None)
    scores.add(1, truth, truth, None)
    expected = {"drift": 0.1, "long": 1, "medium": 0.25, "short": 9}
    assert scores.results(["u"])["channels"]["u"] == pytest.approx(expected, rel=1e-3)
