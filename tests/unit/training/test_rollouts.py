"""Rollouts of a field that grows by 1 per step, with a model that adds another number."""

import math
from dataclasses import replace

import numpy as np
import pytest

from workflow.data.types import Box, Member, Sample
from workflow.data.windows import Instant, ModelStep
from workflow.data.windows.trajectories import Spacing
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.drift_and_power import DriftAndPower
from workflow.scoring.rollout_verdict import HorizonErrors, RolloutVerdict
from workflow.scoring.rollouts import OF_FORCING, OUT_OF_WORK, prediction_work
from workflow.training.validation import rollouts
from workflow.training.validation.previews import FieldPreview
from workflow.training.validation.rollout_monitor import RolloutMonitor
from workflow.training.validation.scoring import Normalisation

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


def roll_out(samples, predict, *, history=1, work=math.inf, tolerance=0.01, **spacing):
    monitor = RolloutMonitor(None, None, history)
    step = ModelStep(tolerance=tolerance).fixed(Instant(1, 1.0))
    monitor.spacing = lambda: Spacing(step=step, history=history, **spacing)
    preview = FieldPreview(
        "s", samples[0].arrays, Normalisation(None, {}), history, {"target": "u"}
    )
    request = monitor.request(samples, preview, CellWeights(), work)
    return request.apply(lambda arrays: {"target": predict(arrays["input"])})


def adding(number):
    return lambda inputs: np.nan_to_num(inputs[:, -2:-1]) + number


def verdict_of(*arguments, **options):
    return roll_out(*arguments, **options).findings.verdict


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
    expected = [(n, 0.25 * n / np.nanstd(field), n / np.nanstd(field), 1) for n in (1, 2, 3, 8, 9)]
    np.testing.assert_allclose(result.findings.errors, expected, rtol=1e-5)
    assert times == pytest.approx([*range(1, 10)])  # no later time is invented
    assert OF_FORCING in result.findings.verdict.notes
    assert result.pictures.events[0]["label"] == "rollout of 9 steps, member 0, time 9"


@pytest.mark.parametrize(
    ("spacing", "steps"), [({}, 3), ({"tolerance": 1}, 3), ({"apart": True, "unforced": True}, 2)]
)
def test_a_rollout_crosses_neither_unknown_forcing_nor_patches(spacing, steps):
    samples = [sample(end, steps=2) for end in (2, 3, 9)]
    assert verdict_of(samples, adding(1), **spacing).useful_steps == steps


def steady(count):
    """Return samples of a field that stays between 0 and 1, without a given channel."""
    arrays = {"input": FIELD, "target": FIELD}
    return [replace(sample(end), arrays=arrays) for end in range(1, count + 1)]


def test_the_range_is_watched_beyond_the_data():
    verdict = verdict_of(steady(9), lambda inputs: inputs + 0.03)  # 2 is the bound
    assert (verdict.compared_steps, verdict.steps_in_range, verdict.leaves_range) == (9, 33, True)
    verdict = verdict_of(steady(9), lambda inputs: inputs)
    assert (verdict.tried, verdict.steps_in_range, verdict.fails) == (10, 100, False)


def test_a_field_that_becomes_negative_is_reported():
    verdict = verdict_of(steady(9), lambda inputs: np.maximum(inputs - 0.1, -0.2))
    assert (verdict.wrong_sign, verdict.leaves_range) == (True, False)
    assert "From step 1 on, channel 0 becomes NEGATIVE, down to -20 %" in verdict.notes[0]


@pytest.mark.parametrize("outputs", [[1, np.nan], [1]], ids=["not finite", "raises"])
def test_a_diverged_rollout_stays_infinite(outputs):
    left = [*outputs]
    found = roll_out([sample(4, steps=4)], lambda inputs: adding(left.pop(0))(inputs)).findings
    assert [errors.model for errors in found.errors] == [0, math.inf, math.inf, math.inf]
    assert (found.verdict.loses.steps, found.verdict.steps_in_range) == (2, 1)


@pytest.mark.parametrize(("calls", "compared"), [(15, 10), (0, 1)])
def test_the_budget_ends_a_rollout_and_is_named(calls, compared):
    work = calls * prediction_work(1, len(FIELD.T))
    verdict = verdict_of([sample(end) for end in range(1, 50)], adding(1), work=work)
    assert verdict.compared_steps == compared
    assert OUT_OF_WORK in verdict.notes


@pytest.mark.parametrize(("calls", "tried"), [(3000, 32), (250, 19), (143, 1)])
def test_a_small_budget_goes_to_fewer_rollouts_and_not_to_shorter_ones(calls, tried):
    made = []

    def predict(inputs):
        made.append(prediction_work(len(inputs), len(FIELD.T)))
        return inputs

    work = calls * prediction_work(1, len(FIELD.T))
    samples = [sample(end) for end in range(1, 40)]
    for one in samples:
        one.arrays.update(input=FIELD, target=FIELD**2)  # without a forcing or a trend
    verdict = verdict_of(samples, predict, work=work)
    assert sum(made) <= work
    assert (verdict.tried, verdict.steps_in_range >= 100) == (tried, True)


def test_a_model_that_is_persistence_but_for_rounding_does_not_beat_it():
    verdict = verdict_of([sample(4, steps=4)], adding(1e-6))
    assert (verdict.useful_steps, verdict.recovers) == (0, None)


def test_a_sample_may_be_longer_than_any_other_rollout(monkeypatch):
    monkeypatch.setattr(rollouts, "FURTHEST", 3)
    assert verdict_of([sample(5, steps=5)], adding(1)).useful_steps == 5


def test_an_output_of_another_shape_has_no_rollout():
    result = roll_out([sample(1)], lambda inputs: inputs)
    assert result.findings is None
    assert "cannot compare shape" in result.pictures.problem


@pytest.mark.parametrize(
    ("model", "persistence", "accurate", "useful", "loses"),
    [
        pytest.param([0.05] * 4, [1, 2, 0, 1], 4, 4, None, id="a wave returns"),
        pytest.param([0.1, 3, 0, 0], [1, 2, 0, 1], 0, 1, 2, id="a gross error in between"),
        pytest.param([0.02, 0.05, 0.1], [0.01, 0.5, 1], 2, 3, None, id="a quiet start"),
        pytest.param([0.0507, 0.06, 0.07], [0.05, 0.2, 0.4], 3, 3, None, id="a tie at first"),
        pytest.param([0.5, 1.18], [0.9, 1.34], 0, 1, 2, id="worse than the mean"),
        pytest.param([0.2, 0.3, 0.31], [0.1, 0.2, 0.4], 0, 0, 1, id="mostly worse"),
        pytest.param([1e-6, 1e-6], [1e-8, 1e-8], 2, 0, None, id="a steady state"),
        pytest.param([0.01] * 5 + [1.4], [0.8] + [1.4] * 5, 5, 5, None, id="chaos"),
        pytest.param([0.01] * 5 + [9], [0.8] + [1.4] * 5, 5, 5, 6, id="chaos, then a blow-up"),
    ],
)
def test_the_whole_horizon_is_judged(model, persistence, accurate, useful, loses):
    verdict = RolloutVerdict.of_errors(map(HorizonErrors, range(1, 99), model, persistence))
    assert (verdict.accurate_steps, verdict.useful_steps) == (accurate, useful)
    assert (verdict.loses and verdict.loses.steps) == loses


def test_a_win_is_not_shown_against_a_persistence_that_is_exact_by_chance():
    verdict = RolloutVerdict.of_errors(map(HorizonErrors, (1, 2, 3), [0.05] * 3, [1, 2, 0]))
    assert "(VRMSE 0.05, at a step at which the field is back at its" in verdict.sentences()[1]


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
