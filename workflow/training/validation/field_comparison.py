"""Compare a predicted array with its baselines, by the scores of `billow evaluate`."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np

from workflow.data.abilities import ragged
from workflow.data.abilities.patches import RIM, describe_patches, with_only_rim, without_rim
from workflow.data.arrays.stored import fetched
from workflow.data.types import Array, Box
from workflow.data.windows.rollout import latest_frame, masked_like
from workflow.data.windows.steps import INPUT, POSITIONS, single_step
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.doubts import doubt_of_errors
from workflow.scoring.estimates import estimates_of, is_no_estimate
from workflow.scoring.field_scores import (
    FIELD_SCORES,
    SpreadFloors,
    TrueField,
    draws_differ,
    levels_differ,
)
from workflow.scoring.member_scores import Origin, by_member
from workflow.scoring.outcome import negligible_error
from workflow.scoring.phases import PHASES, Phase
from workflow.training.validation.comparisons import DRAWS, BaselineScores, Comparison, scores_of
from workflow.training.validation.nearest_design import DesignSearch
from workflow.training.validation.scoring import Arrays

log = logging.getLogger(__name__)

MODEL = "model"
PERSISTENCE = "persistence"


@dataclass(frozen=True)
class Regression(Comparison):
    """Scores a prediction of `target` by its VRMSE or, if the model is stochastic, by its CRPS.

    Targets that are uniform in space, such as single numbers, get their RMSE in physical units.

    Attributes:
        target: The name of the array.
        frames: The number of its earlier states at the start of the input.
        boxes: Those of the samples.
        weights: How their cells count.
        origins: Those of the samples.
        phases: Those of the samples, where they are known.
        named: Their arrays that are further baselines.
        spreads: The `Sample.whole_spread` of each sample.
        is_deterministic: Whether an earlier comparison has shown that, and the output's shape.
    """

    method = "predict"
    target: str
    frames: int
    boxes: Sequence[Box]
    weights: CellWeights
    origins: Sequence[Origin] = ()
    phases: Sequence[Phase | None] = ()
    named: Sequence[str] = ()
    spreads: Sequence[Sequence[float]] = ()
    is_deterministic: bool = False

    @np.errstate(all="ignore")  # a prediction may not be finite
    def apply(self, method: Callable[[Any], Any]) -> BaselineScores | None:
        draws = self._count_draws(method)
        if draws is None:
            return None
        main, *others = [(score.name, score.of_draws) for score in FIELD_SCORES]
        ways: dict[str, Any] = dict([("CRPS", TrueField.crps) if draws > 1 else main, *others])
        found = {way: defaultdict[str, list[Array]](list) for way in ways}  # by sample and channel
        relative = next(iter(found.values()))
        uniform = defaultdict[str, list[Array]](list)  # each sample's means by channel
        floors = SpreadFloors(
            self.normalisation.scales(self.target), is_table=self.frames > self.history
        )
        for index, (arrays, drawn) in enumerate(self._predictions(method, draws)):
            box, truth = self.boxes[index], without_rim(arrays[self.target], arrays.get(RIM))
            estimates = estimates_of(arrays, self.target, self.named, with_input=not self.frames)
            if self.weights.has_numbers:  # each is a uniform channel
                truth, drawn = truth[:, None], drawn[..., None]
            guesses = {MODEL: drawn}
            guesses |= {name: one.reshape(1, *truth.shape) for name, one in estimates.items()}
            start = None
            if self.frames:
                start = latest_frame(arrays[INPUT][None], self.frames, channels=len(truth))[0]
                guesses[PERSISTENCE] = start[None]
                truth = masked_like(start, truth)  # nothing is predicted where it was invalid
            cells = self.weights.of(box, arrays, self.target)
            is_in_time = self.origins and (self.frames or POSITIONS not in arrays)
            trajectory = (self.origins[index].simulation, box.index) if is_in_time else index
            spread = self.spreads[index] if self.spreads else ()
            field = floors.true_field(trajectory, truth, cells, start=start, whole_spread=spread)
            for name, guess in (
                guesses | {"mean": field.spatial_mean().reshape(1, *truth.shape)}
            ).items():
                for way, score in ways.items():
                    found[way][name].append(score(field, guess))
            if np.isnan(relative[MODEL][-1]).all() and not np.isnan(truth).all():
                for name, guess in (guesses | {"truth": truth[None]}).items():
                    uniform[name].append(_channel_means(guess, truth))
        defined = ~np.isnan(relative[MODEL])
        if not self._has_estimating_input(relative, defined):
            for errors in (uniform, *found.values()):
                errors.pop(INPUT, None)
        if not defined.any():
            return self._of_uniform_targets(uniform)
        if cells.by_level and any(map(levels_differ, truth)):
            warn_of_shared_scale(self.weights.levels)
        how = ", ".join(
            filter(None, [describe_patches(arrays, self.target), self.weights.describe(cells)])
        )
        results = [
            self._scores(f"{way} of {self.target}" + (f" ({how})" if how else ""), each, defined)
            for way, each in found.items()
        ]
        return replace(results[0], members=self._by_member(relative), others=results[1:])

    def _count_draws(self, method: Callable[[Any], Any]) -> int | None:
        """Return None if the output lacks the target's shape."""
        if self.is_deterministic:
            return 1
        first = self._step(0)
        trial = self._predict(method, [first, first])
        if trial is None:
            return None
        return DRAWS if draws_differ(trial, first[self.target]) else 1

    def _has_estimating_input(self, errors: Mapping[str, Any], defined: Array) -> bool:
        is_complete = len(errors.get(INPUT, ())) == len(defined) and defined.any()
        error = float(np.mean(errors[INPUT], where=defined)) if is_complete else math.inf
        return not is_no_estimate(INPUT, error, self.named)

    def search(self, scores: BaselineScores) -> DesignSearch | None:
        """Return the search for the nearest designs, if these are steady ones."""
        if self.history or POSITIONS not in self.samples[0] or scores.metric.startswith("CRPS"):
            return None
        is_relative = scores.metric.startswith("VRMSE")
        return DesignSearch(self.samples, self.normalisation, self.target, is_relative)

    def _scores(
        self, metric: str, errors: Mapping[str, Any], defined: Array, power: float = 1.0
    ) -> BaselineScores:
        """Average errors (samples, channels) where they are `defined`, in all and by phase.

        The means are raised to a `power`.
        """

        def compare(names: Iterable[str], where: Array) -> BaselineScores:
            means = {name: float(np.mean(errors[name], where=where) ** power) for name in names}
            return scores_of(metric, means.pop(MODEL), means, samples=int(where.any(axis=1).sum()))

        phases: dict[str, dict[str, Any]] = {}
        has_phases = PERSISTENCE in errors and len(self.phases) == len(defined)
        for name in PHASES if has_phases else ():
            inside = np.array([phase is not None and phase.name == name for phase in self.phases])
            if not defined[inside].any():
                continue
            part = compare([MODEL, PERSISTENCE], defined & inside[:, None])
            times, *others = {phase[1:] for phase in self.phases if phase and phase.name == name}
            phases[name] = {
                "value": part.value,
                "baselines": part.baselines,
                "beaten_by": part.beaten_by,
                "samples": part.samples,
                "time_s": None if others else list(times),
            }
        scores = compare(errors, defined)
        best = min(scores.baselines, key=scores.baselines.__getitem__)
        own, other = (np.where(defined, errors[name], np.nan) ** power for name in (MODEL, best))
        doubt = doubt_of_errors(own, other, negligible_error(metric))
        return replace(scores, phases=phases, doubt=doubt)

    def _by_member(self, errors: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Group the errors, each of which has one entry per sample."""
        shown = {n: e for n, e in errors.items() if n != "mean" and len(e) == len(self.origins)}
        places = enumerate(self.origins)
        return by_member((origin, {n: e[i] for n, e in shown.items()}) for i, origin in places)

    def _of_uniform_targets(self, means: dict[str, list[Array]]) -> BaselineScores | None:
        if len(means["truth"]) < 2:
            return None
        truth = np.stack(means.pop("truth"))
        guesses = {name: np.stack(values) for name, values in means.items()}
        guesses["mean"] = np.nanmean(truth, axis=0)
        squares = {name: np.square(guess - truth) for name, guess in guesses.items()}
        scores = self._scores(f"RMSE of {self.target}", squares, ~np.isnan(truth), power=0.5)
        members = self._by_member(squares)
        for member in members:
            member["errors"] = {name: square**0.5 for name, square in member["errors"].items()}
        return replace(scores, members=members)

    def _step(self, index: int) -> Arrays:
        return fetched(single_step(with_only_rim(self.samples[index]), self.history))

    def _predictions(
        self, method: Callable[[Any], Any], draws: int
    ) -> Iterator[tuple[Arrays, Array]]:
        """Yield each sample's arrays and predictions (draws, ...), holding one batch at a time."""
        size = self.normalisation.batch_size if ragged.are_alike(self.samples) else 1
        for first in range(0, len(self.samples), size):
            steps = [self._step(i) for i in range(len(self.samples))[first : first + size]]
            drawn = self._predict(method, [step for step in steps for _ in range(draws)])
            assert drawn is not None, "the trial has shown the shape"
            yield from zip(steps, np.split(drawn, len(steps)), strict=True)

    def _predict(self, method: Callable[[Any], Any], steps: Sequence[Arrays]) -> Array | None:
        """Return predictions in physical units, or None if they lack the target's shape."""
        arrays = self.normalisation.gather(steps, self.history)
        prediction = method(arrays).get(self.target)
        if prediction is None or prediction.shape != arrays[self.target].shape:
            return None
        return self.normalisation.denormalise(self.target, prediction)


def _channel_means(draws: Array, truth: Array) -> Array:
    """Average draws over the cells in which the truth is valid, (channels,)."""
    channels = len(truth) if truth.ndim > 1 else 1
    valid = ~np.isnan(truth).reshape(channels, -1)
    values = draws.mean(axis=0, dtype=np.float64).reshape(valid.shape)
    return np.asarray(values.sum(axis=1, where=valid) / valid.sum(axis=1))


@cache  # once in each process
def warn_of_shared_scale(axis: str) -> None:
    """Say how to normalise each level on its own."""
    log.warning(
        "The levels along %s differ by orders of magnitude, but are normalised together. To give "
        "each level its own scale, declare that axis as a component in source.layout.",
        axis,
    )
