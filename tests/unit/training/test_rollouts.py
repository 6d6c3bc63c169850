"""Rollout errors, for a field that grows by 1 per step and a model that adds another number."""

import math

import numpy as np
import pytest

from workflow.scoring.cell_weights import CellWeights
from workflow.training.validation.rollouts import make_rollout
from workflow.training.validation.scoring import Normalisation
from workflow.types import Box, Sample

STEPS = 4


def rollout(history=2, steps=STEPS, hole=False):
    field = np.random.default_rng(0).random((1, 6)).astype(np.float32)
    field[0, 0] = np.nan if hole else 0
    frames = [field + i for i in range(history + steps)]
    forcing = [np.full_like(field, i) for i in range(steps)]
    arrays = {
        "input": np.concatenate([*frames[:history], *forcing]),
        "target": np.stack(frames[history:]) if steps > 1 else frames[-1],
    }
    box = Box(index=0, offset=(0,), extent=(6,), host="", particles={})
    sample = Sample(stream="s", iteration=9, time_s=0.0, box=box, arrays=arrays)
    return make_rollout([sample] * 20, Normalisation(None, {}), history, CellWeights())


@pytest.mark.parametrize("hole", [False, True])
@pytest.mark.parametrize("history", [1, 2])
def test_the_error_of_each_step_accumulates(history, hole):
    forcing = []

    def predict(arrays):
        forcing.append(arrays["input"][0, -1, 0])
        return {"target": np.nan_to_num(arrays["input"][:, -2:-1]) + 1.25}

    request = rollout(history, hole=hole)
    errors = request.apply(predict)
    steps = np.arange(1, 5) / np.nanstd(request.samples[0]["input"][0])
    assert errors.model == pytest.approx(0.25 * steps, rel=1e-5)
    assert errors.persistence == pytest.approx(steps, rel=1e-5)
    assert forcing == [0, 1, 2, 3]


def test_a_diverged_rollout_stays_infinite():
    outputs = iter([0.0, np.nan])
    errors = rollout().apply(lambda a: {"target": a["target"] + next(outputs)})
    assert errors.model == [0, math.inf, math.inf, math.inf]


def test_single_steps_and_outputs_of_another_shape_have_no_rollout():
    assert rollout(steps=1) is None
    assert rollout().apply(lambda arrays: {"target": arrays["input"]}) is None
