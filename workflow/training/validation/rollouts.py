"""The error of a field surrogate by rollout horizon, on validation samples of several steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from workflow.abilities import ragged
from workflow.process.recipes import Deferred
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.field_scores import TrueField
from workflow.training.validation.held_out import rotate
from workflow.training.validation.scoring import Arrays, Normalisation
from workflow.types import Array, Box, Sample
from workflow.windows.rollout import Rollout, masked_like
from workflow.windows.steps import INPUT, TARGET, count_steps, single_step

EVENT = "validation/rollout"
MAX_SAMPLES = 8  # in one rollout
MAX_BYTES = 2**22  # of those; at least one is used


@dataclass(frozen=True)
class RolloutErrors:
    """The VRMSE after 1, 2, ... steps; see `workflow.scoring.field_scores`."""

    model: list[float]
    persistence: list[float]


@dataclass(frozen=True)
class RolloutRequest(Deferred):
    """The argument of a learner's `predict`. Input and target must have one scale."""

    samples: Sequence[Arrays]
    normalisation: Normalisation
    history: int
    boxes: Sequence[Box]
    weights: CellWeights

    @np.errstate(all="ignore")  # a rollout may diverge
    def apply(self, method: Callable[[Any], Any]) -> RolloutErrors | None:
        """Return the errors, or None if the output cannot be fed back."""
        if not ragged.are_alike(self.samples):
            pairs = zip(self.samples, self.boxes, strict=True)
            each = (replace(self, samples=[one], boxes=[box]).apply(method) for one, box in pairs)
            if not (found := [(one.model, one.persistence) for one in each if one]):
                return None
            model, persistence = np.mean(found, axis=0).tolist()
            return RolloutErrors(model=model, persistence=persistence)
        errors = RolloutErrors(model=[], persistence=[])
        arrays = self.normalisation.gather(self.samples, self.history, 0)
        end = self.history * arrays[TARGET].shape[1]  # of the frames in the input
        rollout = Rollout(arrays[INPUT][:, :end], self.history)
        for step in range(count_steps(self.samples[0], self.history)):
            if step:
                arrays = self.normalisation.gather(self.samples, self.history, step)
            truth = arrays[TARGET]
            fields = self._true_fields(step, rollout.start)
            if not rollout.diverged:
                inputs = rollout.next_input(arrays[INPUT][:, end:])
                output = method(self.normalisation.in_batches({**arrays, INPUT: inputs})).get(
                    TARGET
                )
                if output is None or output.shape != truth.shape:
                    return None
                rollout.advance(output)
            errors.model.append(math.inf if rollout.diverged else self._vrmse(output, fields))
            errors.persistence.append(self._vrmse(rollout.start, fields))
        return errors

    def _true_fields(self, step: int, start: Array) -> list[TrueField]:
        fields = []
        for sample, box, first in zip(self.samples, self.boxes, start, strict=True):
            arrays = single_step(sample, self.history, step)
            truth = masked_like(first, np.asarray(arrays[TARGET]))
            fields.append(TrueField(truth, self.weights.of(box, arrays, TARGET)))
        return fields

    def _vrmse(self, normalised: Array, fields: Sequence[TrueField]) -> float:
        pairs = zip(fields, self.normalisation.denormalise(TARGET, normalised), strict=True)
        errors = np.concatenate([field.vrmse(prediction) for field, prediction in pairs])
        defined = errors[~np.isnan(errors)]
        return float(defined.mean()) if defined.size else math.nan


def make_rollout(
    samples: Sequence[Sample], normalisation: Normalisation, history: int, weights: CellWeights
) -> RolloutRequest | None:
    """Return a request for a few of the samples, or None if they have only one step."""
    if count_steps(samples[0].arrays, history) == 1:
        return None
    sample_bytes = sum(array.nbytes for array in samples[0].arrays.values())
    count = max(1, min(MAX_SAMPLES, MAX_BYTES // sample_bytes))
    chosen = rotate(samples, count, 0)
    arrays = [sample.arrays for sample in chosen]
    return RolloutRequest(arrays, normalisation, history, [s.box for s in chosen], weights)
