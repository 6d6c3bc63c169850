"""Comparisons of a model with its baselines, which a learner carries out. Lower is better."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np

from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.transform_abilities import Reflects
from workflow.data.recipes import Deferred
from workflow.data.types import Array
from workflow.data.windows.steps import single_step
from workflow.scoring.distributions import (
    BOX_MEAN,
    LEVELS,
    ONE_GAUSSIAN,
    crps,
    crps_floor,
    gaussian_quantiles,
    quantiles,
    split_cloud,
)
from workflow.scoring.doubts import Doubt
from workflow.scoring.outcome import better_baselines
from workflow.training.validation.neighbours import NeighbourSearch, TrialSearch
from workflow.training.validation.scoring import Arrays, Normalisation

DRAWS = 4  # of a stochastic model, per sample


@dataclass(frozen=True, kw_only=True)
class BaselineScores:
    """The result of a comparison. Its fields are those of the journal event.

    Attributes:
        metric: What was measured.
        value: The model's error; infinite if its output is not finite.
        baselines: Their errors, by name.
        floor: The error that sampling noise alone would cause, if there is any.
        beaten_by: The baselines that are better than the model.
        samples: The number of samples that were scored.
        doubt: Why a lower error than theirs is no win.
        phases: The comparison with persistence in each third of the time that has samples.
        members: See `workflow.scoring.member_scores.by_member`. They have an event of their own.
        others: The same comparison by further scores, each with its own event.
    """

    metric: str
    value: float
    baselines: dict[str, float]
    floor: float | None
    beaten_by: list[str]
    samples: int
    doubt: Doubt = Doubt.NONE
    phases: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    members: Sequence[Mapping[str, Any]] = ()
    others: Sequence[BaselineScores] = ()

    def including(self, baselines: Mapping[str, float]) -> BaselineScores:
        """Return the scores with further baselines."""
        errors = {**self.baselines, **baselines}
        return replace(
            self, baselines=errors, beaten_by=better_baselines(self.value, errors, self.metric)
        )


def scores_of(
    metric: str,
    value: float,
    baselines: dict[str, float],
    floor: float | None = None,
    *,
    samples: int,
) -> BaselineScores:
    """Compare a model's error with those of its baselines."""
    if not math.isfinite(value):
        value = math.inf
    return BaselineScores(
        metric=metric,
        value=value,
        baselines=baselines,
        floor=floor,
        beaten_by=better_baselines(value, baselines, metric),
        samples=samples,
    )


@dataclass(frozen=True)
class Comparison(Deferred):
    """The argument of the learner's `method`, which then returns `BaselineScores`.

    The result is None if the output does not have the expected shape.

    Attributes:
        samples: Their arrays, not normalised.
        normalisation: That of the run.
        history: The number of input frames. Of a sample with several steps, the last is used.
    """

    method: ClassVar[str]
    samples: Sequence[Arrays]
    normalisation: Normalisation
    history: int

    def _stacked(self) -> dict[str, Array]:
        steps = [single_step(without_context(sample), self.history) for sample in self.samples]
        return {name: np.stack([step[name] for step in steps]) for name in steps[0]}

    def _normalised(self, raw: Arrays) -> dict[str, Array]:
        arrays = {name: self.normalisation.normalise(name, array) for name, array in raw.items()}
        return self.normalisation.in_batches(arrays)


@dataclass(frozen=True)
class _CloudComparison(Comparison):
    """Compares the distributions of one column of the array `cloud`, in physical units."""

    method = "imagine"
    cloud: str
    column: int

    def _quantiles(self, clouds: Array) -> Array:
        return quantiles(clouds[..., self.column])

    def _generated(self, output: Mapping[str, Any], count: int) -> Array | None:
        """Return the quantiles of the learner's clouds, if there are `count` with all columns."""
        clouds = output.get("clouds")
        columns = self.samples[0][self.cloud].shape[-1:]
        if clouds is None or len(clouds) != count or clouds.shape[2:] != columns:
            return None
        clouds = self.normalisation.denormalise(self.cloud, clouds)
        found = self._quantiles(clouds)
        return found if np.isfinite(clouds).all() else found * math.nan


@dataclass(frozen=True)
class Reconstruction(_CloudComparison):
    """Shows the model half of each cloud, and scores it against the other half."""

    def apply(self, method: Callable[[Any], Any]) -> BaselineScores | None:
        raw = self._stacked()
        shown, hidden = split_cloud(raw[self.cloud], np.random.default_rng(0))
        output = method(self._normalised({**raw, self.cloud: shown}))
        generated = self._generated(output, len(hidden))
        if generated is None:
            return None
        seen = self._quantiles(shown)
        truth = self._quantiles(hidden)

        def distance(prediction: Array) -> float:
            return float(np.abs(prediction - truth).mean())

        baselines = {
            BOX_MEAN: distance(gaussian_quantiles(seen, 1)),
            ONE_GAUSSIAN: distance(gaussian_quantiles(seen, LEVELS)),
        }
        metric = f"W1 of {self.cloud}[{self.column}]"
        return scores_of(metric, distance(generated), baselines, distance(seen), samples=len(truth))


@dataclass(frozen=True)
class Posterior(_CloudComparison):
    """Scores the model's draws beside a random box. `search` gives a further baseline."""

    spectra: Sequence[str]

    def search(self, mirrors: Sequence[Reflects] = ()) -> TrialSearch | None:
        """Return the search of the training data for the nearest `spectra`, if there are any."""
        spectra = [name for name in self.spectra if name in self.samples[0]]
        if not spectra:
            return None
        search = NeighbourSearch(
            self.samples, self.normalisation, self.cloud, self.column, spectra, mirrors
        )
        return TrialSearch(search)

    def apply(self, method: Callable[[Any], Any]) -> BaselineScores | None:
        raw = self._stacked()
        arrays = self._normalised(raw)
        count = len(self.samples)
        repeated = {name: np.concatenate([array] * DRAWS) for name, array in arrays.items()}
        output = method(self.normalisation.in_batches(repeated))
        generated = self._generated(output, DRAWS * count)
        if generated is None:
            return None
        truth = self._quantiles(raw[self.cloud])
        value = float(crps(generated.reshape(DRAWS, *truth.shape), truth).mean())

        # The mean distance over all pairs of different boxes, from their sorted quantiles.
        weights = 2 * (2 * np.arange(count) - count + 1) / (count * (count - 1))
        between_boxes = float((weights @ np.sort(truth, axis=0)).mean())
        baselines = {"random box": crps_floor(between_boxes, halves=False)}

        first, second = split_cloud(raw[self.cloud], np.random.default_rng(0))
        between_halves = float(np.abs(self._quantiles(first) - self._quantiles(second)).mean())
        floor = crps_floor(between_halves, halves=True)
        metric = f"CRPS of {self.cloud}[{self.column}]"
        return scores_of(metric, value, baselines, floor, samples=count)
