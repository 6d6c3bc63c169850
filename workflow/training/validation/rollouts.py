"""Have a learner judge its rollouts on validation samples, within a time limit."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from workflow.abilities.context_arrays import without_context
from workflow.arrays.stored import fetched
from workflow.process.recipes import Deferred
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.domain import Change
from workflow.scoring.member_scores import Origin
from workflow.scoring.rollouts import (
    NO_LIMIT,
    RolloutEvaluator,
    RolloutFindings,
    Scored,
    further_starts,
)
from workflow.scoring.score_units import scoring_of
from workflow.training.validation.declarations import Declarations, DomainReport
from workflow.training.validation.previews import FieldPreview, Pictures
from workflow.training.validation.scoring import Arrays, Normalisation
from workflow.types import Array, Sample
from workflow.windows.rollout import latest_frame
from workflow.windows.steps import INPUT, TARGET, count_steps, single_step
from workflow.windows.trajectories import FURTHEST, PlacedStep, Spacing, place_steps

SHOWN_STEPS = 30  # a picture shows the first sample from there on, or else the last one
GOLDEN = 0.618034  # multiples of it spread evenly, however many there are


@dataclass(frozen=True)
class RolloutResult:
    """What a `RolloutRequest` has found. There is nothing if the output cannot be fed back."""

    pictures: Pictures
    findings: RolloutFindings | None = None
    domain: DomainReport = DomainReport()  # noqa: RUF009


@dataclass(frozen=True, kw_only=True)
class RolloutRequest(Deferred):
    """The argument of a learner's `predict`, which then returns a `RolloutResult`.

    Attributes:
        samples: Those to compare with, in the order of their outputs.
        is_final: Whether all of them count for the range, even if there is no time to compare.
        survey: Samples from all of the data, for its domain.
        extremes: The lowest and highest value of each channel in the stream, if they are known.
        preview: Draws the pictures.
        channels: Their names.
        model_inputs: The arrays that the model reads.
    """

    samples: Sequence[Sample]
    is_final: bool
    survey: Sequence[Sample]
    extremes: Array | None
    spacing: Spacing
    normalisation: Normalisation
    weights: CellWeights
    declarations: Declarations
    preview: FieldPreview
    within_s: float
    channels: Sequence[str] = ()
    model_inputs: Collection[str] = ()

    @np.errstate(all="ignore")  # a rollout may diverge
    def apply(self, method: Callable[[Any], Any]) -> RolloutResult:
        changes = [*map(self._change, self.survey)]
        domain = self.declarations.compare(changes, self.preview.axes)
        rollouts = _Rollouts(self, method)
        try:
            findings = rollouts.judge()
        except _OtherShape:
            return RolloutResult(self.preview.apply(method), domain=domain)
        return RolloutResult(rollouts.pictures(), findings, domain)

    def _change(self, sample: Sample) -> Change:
        history = self.spacing.history
        arrays = fetched(single_step(without_context(sample.arrays), history))
        return latest_frame(arrays[INPUT][None], history, len(arrays[TARGET]))[0], arrays[TARGET]


class _OtherShape(Exception):
    """The model's output is no frame."""


class _Deadline(NamedTuple):
    at: float  # by time.monotonic

    def left_s(self) -> float:
        return self.at - time.monotonic()


class _Rollouts:
    """The work of one request. Following the data gets up to two thirds of its time."""

    def __init__(self, request: RolloutRequest, method: Callable[[Any], Any]) -> None:
        self._request = request
        self._method = method
        self._calls = 0
        self._shown: tuple[tuple[int, float], Scored, Sample] | None = None

    def judge(self) -> RolloutFindings:
        request, spacing = self._request, self._request.spacing
        began = time.monotonic()
        steps = [*place_steps(request.samples, spacing)]
        evaluator = RolloutEvaluator(
            self._predict,
            history=spacing.history,
            horizon=max(FURTHEST, count_steps(steps[0].sample.arrays, spacing.history)),
            unforced=spacing.unforced,
            extremes=request.extremes,
            restarts=further_starts(steps),
            apart=spacing.apart,
            model_inputs=request.model_inputs,
        )
        deadline = _Deadline(began + request.within_s * 2 / 3)
        for trajectory in _spread_trajectories(steps):
            self._follow(evaluator, trajectory, deadline)
        left_s = max(request.within_s / 3, began + request.within_s - time.monotonic())
        return evaluator.conclude(request.channels, clock=_Deadline(time.monotonic() + left_s))

    def _follow(
        self, evaluator: RolloutEvaluator, steps: Sequence[PlacedStep], deadline: _Deadline
    ) -> None:
        """The steps of the very first sample are always taken."""
        is_first = not self._calls
        has_time = is_first or deadline.left_s() > 0
        for step in steps:
            if not (has_time or self._request.is_final):
                return
            inputs = dict(fetched(without_context(step.arrays)))
            truth = inputs.pop(TARGET)
            evaluator.observe(inputs, truth, step.trajectory, step.position)
            if not has_time:
                continue
            cells = self._request.weights.of(step.sample.box, {**inputs, TARGET: truth}, TARGET)
            clock = NO_LIMIT if is_first and step.sample is steps[0].sample else deadline
            scored = evaluator.follow(
                inputs, truth, step.trajectory, step.position, cells=cells, clock=clock
            )
            if scored and step.is_last:
                self._offer_picture(scored[0], step.sample)
            has_time = bool(scored) and (clock is NO_LIMIT or deadline.left_s() > 0)
            if not has_time and step is not steps[-1]:
                evaluator.note_lack_of_time()

    def _offer_picture(self, scored: Scored, sample: Sample) -> None:
        """Prefer the worst of the rollouts that come closest to `SHOWN_STEPS`, or just beyond."""
        steps = scored.steps
        rank = (steps if steps < SHOWN_STEPS else FURTHEST + 2 * SHOWN_STEPS - steps), scored.error
        if self._shown is None or rank > self._shown[0]:
            self._shown = rank, scored, sample

    def pictures(self) -> Pictures:
        assert self._shown is not None
        _, scored, sample = self._shown
        what = "one step" if scored.steps == 1 else f"rollout of {scored.steps} steps"
        preview = replace(self._request.preview, label=f"{what}, {Origin.of(sample)}")
        return preview.draw(TARGET, scored.truth, scored.draws[0])

    def _predict(self, batch: Sequence[Arrays], like: Array) -> Array:
        """Predict in physical units. A learner may expect a `target` among its arrays."""
        normalisation = self._request.normalisation
        arrays = normalisation.gather([{**inputs, TARGET: like} for inputs in batch], history=0)
        scoring_of(arrays).draw = self._calls
        self._calls += 1
        output = self._method(arrays).get(TARGET)
        if output is None or output.shape != arrays[TARGET].shape:
            raise _OtherShape
        return np.asarray(normalisation.denormalise(TARGET, output))


def _spread_trajectories(steps: Sequence[PlacedStep]) -> list[list[PlacedStep]]:
    """Put the longest first, and equal ones in an order of which every beginning covers all."""
    by_trajectory = defaultdict[Hashable, list[PlacedStep]](list)
    for step in steps:
        by_trajectory[step.trajectory].append(step)
    numbered = enumerate(by_trajectory.values())
    return [own for _, own in sorted(numbered, key=lambda e: (-len(e[1]), e[0] * GOLDEN % 1))]
