"""Roll a next-step model out on validation samples, in a learner and within a time limit.

A few rollouts follow held-out trajectories as far as these go. They then continue without data, to
show whether the model stays in the data's range.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from workflow.abilities.context_arrays import without_context
from workflow.arrays.stored import fetched
from workflow.process.recipes import Deferred
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.domain import Change
from workflow.scoring.field_scores import TrueField
from workflow.scoring.member_scores import Origin
from workflow.scoring.rollout_verdict import HorizonErrors, RangeWatch, RolloutVerdict
from workflow.scoring.score_units import scoring_of
from workflow.training.validation.declarations import Declarations, DomainReport
from workflow.training.validation.previews import FieldPreview, Pictures
from workflow.training.validation.scoring import Arrays, Normalisation
from workflow.types import Array, Sample
from workflow.utils.tracebacks import describe_error
from workflow.windows.rollout import latest_frame, masked_like
from workflow.windows.steps import INPUT, TARGET, count_steps, single_step
from workflow.windows.trajectories import (
    FURTHEST,
    PlacedStep,
    Predict,
    SampleRollout,
    Spacing,
    place_steps,
)

BEYOND = 10  # the length of a rollout, over that of the data that it is compared with
SHORTEST = 100  # steps, however short that data is
SHOWN_STEPS = 30  # a picture shows the first sample from there on, or else the last one
GRANTED_STEPS = 64  # that may take `TimeLimit.grace_s`
OUT_OF_TIME = "The time for rollouts ended before the data did; `billow evaluate` has no limit."


class TimeLimit(NamedTuple):
    """The time for all rollouts, and for their first steps if that is more."""

    within_s: float
    grace_s: float = 0.0


@dataclass(frozen=True)
class RolloutResult:
    """What a `RolloutRequest` has found. There is no verdict if the output cannot be fed back."""

    pictures: Pictures
    verdict: RolloutVerdict | None = None
    errors: Sequence[HorizonErrors] = ()
    domain: DomainReport = DomainReport()  # noqa: RUF009


@dataclass(frozen=True, kw_only=True)
class RolloutRequest(Deferred):
    """The argument of a learner's `predict`, which then returns a `RolloutResult`.

    Attributes:
        trajectories: For each rollout, the samples of one box from its start on.
        survey: Samples from all of the data, for its range and its domain.
        extremes: The lowest and highest value of each channel in the stream, if they are known.
        preview: Draws the pictures.
    """

    trajectories: Sequence[Sequence[Sample]]
    survey: Sequence[Sample]
    extremes: Array | None
    spacing: Spacing
    normalisation: Normalisation
    weights: CellWeights
    declarations: Declarations
    preview: FieldPreview
    limit: TimeLimit

    @np.errstate(all="ignore")  # a rollout may diverge
    def apply(self, method: Callable[[Any], Any]) -> RolloutResult:
        changes = [*map(self._change, self.survey)]
        domain = self.declarations.compare(changes, self.preview.axes)
        rollouts = _Rollouts(self, method)
        for frame in chain(*changes):
            rollouts.watch.add_data(frame)
        try:
            rollouts.follow_data()
        except _OtherShape:
            return RolloutResult(self.preview.apply(method), domain=domain)
        rollouts.go_beyond_data()
        errors = rollouts.errors()
        verdict = rollouts.watch.judged(RolloutVerdict.of_errors(errors))
        verdict = replace(verdict, notes=tuple(dict.fromkeys(rollouts.notes)))
        return RolloutResult(rollouts.pictures(), verdict, errors, domain)

    def _change(self, sample: Sample) -> Change:
        history = self.spacing.history
        arrays = fetched(single_step(without_context(sample.arrays), history))
        return latest_frame(arrays[INPUT][None], history, len(arrays[TARGET]))[0], arrays[TARGET]


class _OtherShape(Exception):
    """The model's output is no frame."""


class _Shown(NamedTuple):
    """A step of a rollout that a picture may show."""

    steps: int
    error: float
    sample: Sample
    truth: Array
    prediction: Array


class _Rollouts:
    """The work of one request."""

    def __init__(self, request: RolloutRequest, method: Callable[[Any], Any]) -> None:
        self._request = request
        self._method = method
        self._began_at = time.monotonic()
        self._calls = 0
        self._running: list[tuple[SampleRollout, Predict]] = []
        self._errors = defaultdict[int, list[Array]](list)  # by steps: (2, channels)
        self._shown: dict[SampleRollout, _Shown] = {}
        self.watch = RangeWatch(request.extremes)
        self.notes: list[str] = []

    def follow_data(self) -> None:
        """Score one rollout after the other, as long as half of the time will be left."""
        for done, samples in enumerate(self._request.trajectories):
            if done and not self._has_time(done / (done + 1) / 2):
                return
            self._follow(samples)

    def _follow(self, samples: Sequence[Sample]) -> None:
        spacing = self._request.spacing
        steps = place_steps(samples, spacing)
        first = next(steps)
        horizon = max(FURTHEST, count_steps(first.sample.arrays, spacing.history))
        inputs, truth = _inputs_and_target(first)
        prediction = self._predict(truth, inputs)
        running = SampleRollout(inputs, prediction[None], first.position, spacing.history)
        self._running.append((running, partial(self._predict_again, truth)))
        self.watch.add_prediction(running)
        self._score(running, first, inputs, truth)
        for step in steps:
            if step.trajectory != first.trajectory:
                continue
            inputs, truth = _inputs_and_target(step)
            if truth.shape != prediction.shape or not running.can_reach(
                inputs, step.position, horizon=horizon, unforced=spacing.unforced
            ):
                return
            while running.position < step.position:
                if step.sample is not first.sample and not self._has_time():
                    self.notes.append(OUT_OF_TIME)
                    return
                running.step_towards(partial(self._predict_again, truth), inputs, step.position)
                self.watch.add_prediction(running)
            self._score(running, step, inputs, truth)

    def go_beyond_data(self) -> None:
        """Advance all rollouts side by side, until one of them leaves the range."""
        length = min(FURTHEST, max(SHORTEST, BEYOND * max(self._errors)))
        for steps in range(1, length + 1):
            if not self._has_time():
                return
            for running, predict in self._running:
                if running.rollout.steps < steps:
                    running.step(predict)
                    self.watch.add_prediction(running)
            if self.watch.is_outside(steps):
                return

    def errors(self) -> list[HorizonErrors]:
        """Return the means over the rollouts and channels, for each scored number of steps."""
        found = sorted(self._errors.items())
        return [HorizonErrors(steps, *_defined_means(np.hstack(each))) for steps, each in found]

    def pictures(self) -> Pictures:
        """Draw the worst of the longest rollouts."""
        shown = max(self._shown.values(), key=lambda one: (min(one.steps, SHOWN_STEPS), one.error))
        what = "one step" if shown.steps == 1 else f"rollout of {shown.steps} steps"
        preview = replace(self._request.preview, label=f"{what}, {Origin.of(shown.sample)}")
        return preview.draw(TARGET, shown.truth, shown.prediction)

    def _has_time(self, share: float = 1.0) -> bool:
        limit = self._request.limit
        spent_s = time.monotonic() - self._began_at
        is_granted = self._calls < GRANTED_STEPS * share and spent_s < limit.grace_s * share
        return is_granted or spent_s < limit.within_s * share

    def _score(
        self, running: SampleRollout, step: PlacedStep, inputs: Arrays, truth: Array
    ) -> None:
        steps, start = running.rollout.steps, running.rollout.start[0]
        prediction = running.prediction[0]
        self.watch.add_data(truth)
        truth = masked_like(start, truth)
        cells = self._request.weights.of(step.sample.box, {**inputs, TARGET: truth}, TARGET)
        field = TrueField(truth, cells)
        errors = np.stack([field.vrmse(prediction), field.vrmse(start)])
        self._errors[steps].append(errors)
        earlier = self._shown.get(running)
        if step.is_last and (earlier is None or earlier.steps < SHOWN_STEPS):
            error, _ = _defined_means(errors)
            self._shown[running] = _Shown(steps, error, step.sample, truth, prediction)

    def _predict(self, target: Array, inputs: Arrays) -> Array:
        """Predict in physical units. A learner may expect a `target` among its arrays."""
        normalisation = self._request.normalisation
        arrays = normalisation.gather([{**inputs, TARGET: target}], history=0)
        scoring_of(arrays).draw = self._calls
        self._calls += 1
        output = self._method(arrays).get(TARGET)
        if output is None or output.shape != arrays[TARGET].shape:
            raise _OtherShape
        return np.asarray(normalisation.denormalise(TARGET, output)[0])

    def _predict_again(self, target: Array, inputs: Arrays) -> Array:
        """A model may refuse its own output. That ends the rollout, and not the run."""
        try:
            return self._predict(target, inputs)
        except Exception as e:
            self.notes.append(f"The model failed on its own output: {describe_error(e)[:200]}")
            return np.full(target.shape, math.nan, np.float32)


def _inputs_and_target(step: PlacedStep) -> tuple[Arrays, Array]:
    arrays = dict(fetched(without_context(step.arrays)))
    return arrays, arrays.pop(TARGET)


def _defined_means(errors: Array) -> tuple[float, float]:
    """Average the errors of the model and of persistence, (2, ...), where the truth varies."""
    defined = errors[:, ~np.isnan(errors[1])]
    model, persistence = defined.mean(axis=1).tolist() if defined.size else (math.nan, math.nan)
    return model, persistence
