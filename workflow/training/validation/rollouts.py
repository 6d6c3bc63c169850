"""Have a learner judge its rollouts on validation samples, within a budget of work."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.abilities.patches import is_part
from workflow.data.arrays.stored import fetched
from workflow.data.recipes import Deferred
from workflow.data.types import Array, Sample
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import INPUT, TARGET, count_steps, single_step
from workflow.data.windows.trajectories import FURTHEST, PlacedStep, Spacing, place_steps
from workflow.errors import PayloadLost
from workflow.monitor.previews.field_previews import channel_titles
from workflow.monitor.previews.rollout_film import RolloutFilm
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.cost import StepCost, StepTimer, whole_grid
from workflow.scoring.domain import Change
from workflow.scoring.member_scores import Origin
from workflow.scoring.quantities import Quantities
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.scoring.rollouts import (
    COMPARED,
    OUT_OF_WORK,
    PredictMany,
    RolloutEvaluator,
    RolloutFindings,
    Scored,
    further_starts,
)
from workflow.scoring.score_units import scoring_of
from workflow.system.tracebacks import describe_error
from workflow.training.validation.declarations import Declarations
from workflow.training.validation.previews import FieldPreview, Pictures
from workflow.training.validation.regions import RegionRollout, affordable_extent, length_of
from workflow.training.validation.scoring import Arrays, Normalisation
from workflow.training.validation.whole_outputs import LONG

SHOWN_STEPS = 30  # a picture shows the first sample from there on, or else the last one
FOLLOWING = 2 / 3  # of the work, for the comparison with the data
IN_REGION = (
    "The whole grid would take too long, so this is about {} of {}, with a halo for every step "
    "and without `conserved`. `billow evaluate` takes the whole grid."
)
IN_PART = (
    "Only parts of the outputs were read, so this is about {} of {}, for the steps whose halo fits "
    "and without `conserved`. `billow evaluate --on` takes the whole grid."
)
GOLDEN = 0.618034  # multiples of it spread evenly, however many there are


@dataclass(frozen=True)
class RolloutResult:
    """What a `RolloutRequest` has found. There is nothing if the output cannot be fed back.

    Attributes:
        unused: See `Declarations.unused`.
        problem: How a model of patches has failed on a larger grid.
        cost: The time of their steps.
        of_last: The verdict on the rollouts along the last outputs, if there are any.
    """

    pictures: Pictures
    findings: RolloutFindings | None = None
    unused: Sequence[str] = ()
    problem: str = ""
    cost: StepCost | None = None
    of_last: RolloutVerdict | None = None


@dataclass(frozen=True, kw_only=True)
class RolloutRequest(Deferred):
    """The argument of a learner's `predict`, which then returns a `RolloutResult`.

    Attributes:
        samples: Those to compare with, in the order of their outputs.
        is_final: Whether all of them count for the range, even those that are not compared.
        survey: Samples from all of the data, for its domain.
        extremes: The lowest and highest value of each channel in the stream, if they are known.
        preview: Draws the pictures.
        channels: Their names.
        quantities: The user's.
        model_inputs: The arrays that the model reads.
        traits: Those of the network, if the samples are whole outputs of a large grid.
        work: The budget; see `workflow.training.validation.work_budget`.
        long_work: What the first long rollout on such a grid may take, if it needs more.
        last: Samples of the outputs after the last trained one.
        goes_beyond: Whether the rollouts go on after the data.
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
    work: float
    channels: Sequence[str] = ()
    quantities: Quantities | None = None
    model_inputs: Collection[str] = ()
    traits: NetworkTraits | None = None
    long_work: float = 0.0
    last: Sequence[Sample] = ()
    goes_beyond: bool = True

    @np.errstate(all="ignore")  # a rollout may diverge
    def apply(self, method: Callable[[Any], Any]) -> RolloutResult:
        changes = [*map(self._change, self.survey)]
        unused = self.declarations.unused(changes)
        rollouts = _Rollouts(self, method)
        try:
            findings = rollouts.judge()
            of_last = self._judge_last(method)
        except _NoRollout:
            return RolloutResult(self.preview.apply(method), unused=unused)
        except Exception as e:  # a network for one grid refuses others in its own way
            if self.traits is None or isinstance(e, PayloadLost):
                raise
            pictures = self.preview.apply(method)
            return RolloutResult(pictures, unused=unused, problem=describe_error(e))
        return RolloutResult(
            rollouts.pictures(), findings, unused, cost=rollouts.cost(), of_last=of_last
        )

    def _judge_last(self, method: Callable[[Any], Any]) -> RolloutVerdict | None:
        if not self.last:
            return None
        history = self.spacing.history
        unseen = [replace(one, arrays=single_step(one.arrays, history)) for one in self.last]
        with suppress(_NoRollout):
            request = replace(self, samples=unseen, goes_beyond=False)
            return _Rollouts(request, method).judge().verdict
        return None

    def _change(self, sample: Sample) -> Change:
        history = self.spacing.history
        arrays = fetched(single_step(without_context(sample.arrays), history))
        return latest_frame(arrays[INPUT][None], history, len(arrays[TARGET]))[0], arrays[TARGET]


class _NoRollout(Exception):
    """The model's output is no frame, or a part has no room for the halo of one step."""


class _Rollouts:
    """The rollouts of one request."""

    def __init__(self, request: RolloutRequest, method: Callable[[Any], Any]) -> None:
        self._request = request
        self._method = method
        self._calls = 0
        self._timer = StepTimer()
        self._where = ""  # the scored cells, unless they are all
        self._preview = request.preview
        self._film: tuple[RolloutFilm, Origin] | None = None  # of the first rollout
        self._shown: tuple[tuple[int, float], Scored, Origin] | None = None

    def judge(self) -> RolloutFindings:
        request, spacing = self._request, self._request.spacing
        steps = [*place_steps(request.samples, spacing)]
        if request.traits is not None:
            return self._judge_large_grid(_spread_trajectories(steps)[0], request.traits)
        evaluator = self._evaluator(self._predict, steps, further_starts(steps))
        for trajectory in _spread_trajectories(steps):
            self._follow(evaluator, trajectory, FOLLOWING * request.work)
        followed = min(evaluator.work, FOLLOWING * request.work)
        return self._conclude(evaluator, request.work - followed)

    def _judge_large_grid(
        self, steps: Sequence[PlacedStep], traits: NetworkTraits
    ) -> RolloutFindings:
        """Take the longest rollout that the budget allows."""
        request, history = self._request, self._request.spacing.history
        following = FOLLOWING * request.work
        extent = affordable_extent(steps, self._predict, traits, max(following, request.long_work))
        if extent is None:
            raise _NoRollout
        region = extent.region
        if region.is_whole:
            of_all = extent.step_work * length_of(steps)
            restarts = further_starts(steps) if COMPARED * of_all < following else []
            evaluator = self._evaluator(self._predict, steps, restarts)
            planned = steps if of_all < following else extent.steps
            beyond = request.work - following
        else:
            box, grid = extent.steps[0].sample.box, region.grid
            corner = [own.start for own in region.scored]
            if is_part(box) and len(box.axes) == len(grid):
                corner = np.add(corner, [box.spans[a].low for a in box.axes[::-1]]).tolist()
                grid = whole_grid(box, grid)
            self._where = region.describe(request.preview.axes, corner)
            self._preview = replace(self._preview, corner=corner)
            predict = RegionRollout(self._predict, region, extent.steps[0].arrays, history)
            evaluator = self._evaluator(predict, steps, [])
            planned = [
                s._replace(arrays=region.crop(s.arrays, region.scored)) for s in extent.steps
            ]
            beyond = 0.0
            note = IN_PART if is_part(box) else IN_REGION
            evaluator.note(note.format(self._where, "x".join(map(str, grid))))
        self._follow(evaluator, planned, math.inf)
        if length_of(planned) < min(length_of(steps), LONG) and not is_part(steps[0].sample.box):
            evaluator.note(OUT_OF_WORK)
        return self._conclude(evaluator, beyond)

    def _conclude(self, evaluator: RolloutEvaluator, work: float) -> RolloutFindings:
        request = self._request
        return evaluator.conclude(request.channels, work=work if request.goes_beyond else 0.0)

    def _evaluator(
        self,
        predict: PredictMany,
        steps: Sequence[PlacedStep],
        restarts: Sequence[tuple[Hashable, int]],
    ) -> RolloutEvaluator:
        request, spacing = self._request, self._request.spacing
        return RolloutEvaluator(
            predict,
            history=spacing.history,
            horizon=max(FURTHEST, count_steps(steps[0].sample.arrays, spacing.history)),
            unforced=spacing.unforced,
            is_steady=spacing.is_steady,
            extremes=request.extremes,
            restarts=restarts,
            apart=spacing.apart,
            model_inputs=request.model_inputs,
            is_large=request.traits is not None,
            is_table=spacing.is_table,
            scales=request.normalisation.scales(TARGET),
            quantities=request.quantities,
        )

    def _follow(
        self, evaluator: RolloutEvaluator, steps: Sequence[PlacedStep], most_work: float
    ) -> None:
        """The steps of the very first sample are always taken."""
        is_first = self._film is None
        goes_on = True
        for step in steps:
            limit = math.inf if is_first and step.sample is steps[0].sample else most_work
            if goes_on and evaluator.work >= limit:
                goes_on = False
                if step is not steps[0]:
                    evaluator.note(OUT_OF_WORK)
            if not (goes_on or self._request.is_final):
                return
            inputs = dict(fetched(without_context(step.arrays)))
            truth = inputs.pop(TARGET)
            evaluator.observe(inputs, truth, step.trajectory, step.position)
            if not goes_on:
                continue
            cells = self._request.weights.of(step.sample.box, {**inputs, TARGET: truth}, TARGET)
            scored = evaluator.follow(
                inputs, truth, step.trajectory, step.position, cells=cells, most_work=limit
            )
            if scored and is_first:
                self._add_to_film(scored[0], step)
            if scored and (step.is_last or step is steps[-1]):
                time_s = step.sample.time_s if step.is_last else np.nan
                self._offer_picture(scored[0], Origin.of(step.sample)._replace(time_s=time_s))
            goes_on = bool(scored)

    def _add_to_film(self, scored: Scored, step: PlacedStep) -> None:
        if self._film is None:
            preview = self._preview
            name = channel_titles(preview.fields[TARGET], len(scored.truth))[0]
            origin = Origin.of(step.sample)._replace(time_s=np.nan)
            self._film = RolloutFilm(name, preview.axes, preview.corner), origin
        self._film[0].add(scored.steps, scored.truth, scored.draws[0])

    def _offer_picture(self, scored: Scored, origin: Origin) -> None:
        """Prefer the worst of the rollouts that come closest to `SHOWN_STEPS`, or just beyond."""
        steps = scored.steps
        rank = (steps if steps < SHOWN_STEPS else FURTHEST + 2 * SHOWN_STEPS - steps), scored.error
        if self._shown is None or rank > self._shown[0]:
            self._shown = rank, scored, origin

    def cost(self) -> StepCost | None:
        """Return the time of a step. The driver knows the device and the simulation."""
        first, spacing = self._request.samples[0], self._request.spacing
        if spacing.is_table:  # the simulation's time is not that of this step alone
            return None
        own = first.arrays[INPUT].shape[1:]
        grid = whole_grid(first.box, own, is_patch=spacing.apart)
        return StepCost(grid=grid, outputs=spacing.stride, model=self._timer.result(grid))

    def pictures(self) -> Pictures:
        assert self._shown is not None
        _, scored, origin = self._shown
        what = "one step" if scored.steps == 1 else f"rollout of {scored.steps} steps"
        label = ", ".join(filter(None, [what, self._where, str(origin)]))
        pictures = replace(self._preview, label=label).draw(TARGET, scored.truth, scored.draws[0])
        if self._film is None:
            return pictures
        film, origin = self._film
        where = ", ".join(filter(None, [self._where, str(origin)])) or "held out"
        return replace(pictures, film=film.fields(where))

    def _predict(self, batch: Sequence[Arrays], like: Array) -> Array:
        """Predict in physical units. A learner may expect a `target` among its arrays."""
        normalisation = self._request.normalisation
        with self._timer.timing(len(batch), like.shape[1:]):
            arrays = normalisation.gather([{**inputs, TARGET: like} for inputs in batch], history=0)
            scoring_of(arrays).draw = self._calls
            self._calls += 1
            output = self._method(arrays).get(TARGET)
            if output is None or output.shape != arrays[TARGET].shape:
                raise _NoRollout
            return np.asarray(normalisation.denormalise(TARGET, output))


def _spread_trajectories(steps: Sequence[PlacedStep]) -> list[list[PlacedStep]]:
    """Put the longest first, and equal ones in an order of which every beginning covers all."""
    by_trajectory = defaultdict[Hashable, list[PlacedStep]](list)
    for step in steps:
        by_trajectory[step.trajectory].append(step)
    numbered = enumerate(by_trajectory.values())
    return [own for _, own in sorted(numbered, key=lambda e: (-len(e[1]), e[0] * GOLDEN % 1))]
