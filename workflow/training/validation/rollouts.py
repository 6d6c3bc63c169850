"""The error of a field surrogate by rollout horizon, on validation samples of several steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.recipes import Deferred
from workflow.training.validation.held_out import rotate
from workflow.training.validation.scoring import Arrays, Normalisation
from workflow.types import Array, Sample
from workflow.windows.rollout import Rollout
from workflow.windows.steps import INPUT, TARGET, count_steps

EVENT = "validation/rollout"
MAX_SAMPLES = 8  # in one rollout
MAX_BYTES = 2**22  # of those; at least one is used


@dataclass(frozen=True)
class RolloutErrors:
    """The normalised RMSE after 1, 2, ... steps, without the invalid (NaN) cells."""

    model: list[float]
    persistence: list[float]


@dataclass(frozen=True)
class RolloutRequest(Deferred):
    """The argument of a learner's `predict`. Input and target must have one scale."""

    samples: Sequence[Arrays]
    normalisation: Normalisation
    history: int

    @np.errstate(all="ignore")  # a rollout may diverge
    def apply(self, method: Callable[[Any], Any]) -> RolloutErrors | None:
        """Return the errors, or None if the output cannot be fed back."""
        errors = RolloutErrors(model=[], persistence=[])
        arrays = self.normalisation.gather(self.samples, self.history, 0)
        end = self.history * arrays[TARGET].shape[1]  # of the frames in the input
        rollout = Rollout(arrays[INPUT][:, :end], self.history)
        for step in range(count_steps(self.samples[0], self.history)):
            if step:
                arrays = self.normalisation.gather(self.samples, self.history, step)
            truth = arrays[TARGET]
            valid = ~np.isnan(truth + rollout.start)
            if not rollout.diverged:
                inputs = rollout.next_input(arrays[INPUT][:, end:])
                output = method({**arrays, INPUT: inputs}).get(TARGET)
                if output is None or output.shape != truth.shape:
                    return None
                rollout.advance(output)
            errors.model.append(math.inf if rollout.diverged else _rmse(output, truth, valid))
            errors.persistence.append(_rmse(rollout.start, truth, valid))
        return errors


def make_rollout(
    samples: Sequence[Sample], normalisation: Normalisation, history: int
) -> RolloutRequest | None:
    """Return a request for a few of the samples, or None if they have only one step."""
    if count_steps(samples[0].arrays, history) == 1:
        return None
    sample_bytes = sum(array.nbytes for array in samples[0].arrays.values())
    count = max(1, min(MAX_SAMPLES, MAX_BYTES // sample_bytes))
    chosen = [sample.arrays for sample in rotate(samples, count, 0)]
    return RolloutRequest(chosen, normalisation, history)


def _rmse(prediction: Array, truth: Array, valid: Array) -> float:
    squares = np.square(prediction[valid] - truth[valid], dtype=np.float64)
    return float(np.sqrt(squares.mean())) if squares.size else math.nan
