"""The evaluator of rollouts, for a run, its page and `billow evaluate`.

It follows the data step by step, and scores each rollout wherever it meets a sample. It then rolls
a batch of stored states out beyond the data, to see whether they stay in its range. A run limits
its work, and `billow evaluate` gives it a number of steps.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import NamedTuple

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.types import Array
from workflow.data.windows.rollout import Rollout, latest_frame, masked_like
from workflow.data.windows.steps import INPUT, POSITIONS
from workflow.data.windows.trajectories import FURTHEST, PlacedStep, SampleRollout
from workflow.scoring.channel_errors import ChannelErrors, ChannelScales
from workflow.scoring.error_spread import LongestRollouts, errors_by_region
from workflow.scoring.field_scores import EQUAL_CELLS, FLOOR, Cells, SpreadFloors, TrueField
from workflow.scoring.quantities import Quantities, QuantityWatch
from workflow.scoring.range_watch import WIDEST, RangeWatch, describe_crossings
from workflow.scoring.rollout_verdict import ACCURATE, HorizonErrors, RolloutVerdict
from workflow.scoring.stored_states import State, StoredStates
from workflow.scoring.symptoms import Symptom, is_rougher, symptoms_of
from workflow.system.tracebacks import describe_error

Arrays = Mapping[str, Array]
# From the inputs of several samples to their outputs (samples, channels, *grid), in physical units.
# The second argument is an output of the right shape.
PredictMany = Callable[[Sequence[Arrays], Array], Array]

BEYOND = 10  # the length of a rollout, over that of the data that it is compared with
SHORTEST = 100  # steps, however short that data is
COMPARED = 4  # rollouts at least, which a single simulation provides by several starts
LARGE_CELLS, CELL_STEPS = 2**16, 2**25  # a larger grid gets so many cells times steps
SPREAD_CELLS = 2**14  # from which a verdict gives the spread of its errors
CALL_CELLS, SAMPLE_CELLS = 2**11, 2**7  # that take as long as a call, and as each of its samples
OF_LARGE_GRID = "Rollouts of so large a grid end with the data, unless --rollout gives their steps."
OUT_OF_WORK = "The budget for rollouts ended before the data did; `billow evaluate` has no limit."
OF_FORCING = "Rollouts end with the data, because their given inputs after it are unknown."
OF_TREND = "The data still grows at its end, so its range was extended at the same rate."


def prediction_work(samples: int, cells: int) -> int:
    """Return the work of one call of a model, in cells."""
    return CALL_CELLS + samples * (SAMPLE_CELLS + cells)


class Scored(NamedTuple):
    """A rollout that has met a sample. `draws` has the shape (draws, channels, *grid)."""

    steps: int
    draws: Array
    start: Array
    truth: Array
    field: TrueField
    error: float  # the mean VRMSE


@dataclass(frozen=True)
class RolloutFindings:
    """The verdict, the mean errors that it rests on, and what most rollouts show at their end."""

    verdict: RolloutVerdict
    errors: Sequence[HorizonErrors]
    symptoms: frozenset[Symptom]


class RolloutEvaluator:
    """Judges a next-step model. It holds the running rollouts and a bounded number of states.

    Args:
        predict: The model.
        history: Frames of the target at the start of "input".
        horizon: Steps after which a rollout restarts from the truth.
        unforced: Whether inputs that are uniform in space change linearly between samples.
        is_steady: Whether the given inputs are known never to change.
        extremes: The lowest and highest value of each channel in training, if they are known.
        restarts: The trajectories and positions at which a further rollout begins.
        apart: Whether the trajectories are too short and too random to show a trend.
        model_inputs: The arrays that the model reads; by default all.
        is_large: Whether to give the spread of the errors, however few cells there are.
        is_table: Whether the step is only one part of the simulation's, and so is not repeated.
        scales: Those of the training data.
        quantities: The user's.
        on_progress: Gets a line at each step beyond the data.

    Attributes:
        work: The `prediction_work` of following the data so far.
    """

    def __init__(
        self,
        predict: PredictMany,
        *,
        history: int,
        horizon: int = FURTHEST,
        unforced: bool = True,
        is_steady: bool = False,
        extremes: Array | None = None,
        restarts: Iterable[tuple[Hashable, int]] = (),
        apart: bool = False,
        model_inputs: Collection[str] = (),
        is_large: bool = False,
        is_table: bool = False,
        scales: ChannelScales | None = None,
        quantities: Quantities | None = None,
        on_progress: Callable[[str], None] = lambda line: None,
    ) -> None:
        self._is_large = is_large
        self._is_table = is_table
        self._channel_errors = ChannelErrors(scales)
        self._quantities = QuantityWatch(quantities)
        self._is_mesh = False
        self._longest = LongestRollouts()
        self._on_progress = on_progress
        self._model_inputs = model_inputs
        self._predict = predict
        self._history = history
        self._horizon = horizon
        self._unforced = unforced
        self._restarts = set(restarts)
        self._apart = apart
        self._watch = RangeWatch(extremes, FLOOR * scales.spread if scales else None)
        self._floors = SpreadFloors(scales, is_table=is_table)
        self._running: dict[Hashable, list[SampleRollout]] = {}
        self._forcing = _Forcing(unforced=unforced, is_steady=is_steady)
        self._states = StoredStates()
        self.work = 0
        self._errors = defaultdict[int, list[Array]](list)  # by steps: (3, channels)
        self._started = 0
        self._last_scored: dict[SampleRollout, Scored] = {}
        self._symptoms = Counter[Symptom]()
        self._examined = 0
        self._notes: list[str] = []

    def observe(self, inputs: Arrays, truth: Array, trajectory: Hashable, position: int) -> None:
        """Take a step of the data for its range and as a possible start, without predicting."""
        key = None if self._apart else trajectory
        self._is_mesh = POSITIONS in inputs or self._is_table
        start = latest_frame(inputs[INPUT][None], self._history, len(truth))[0]
        self._watch.add_data(start, key, position - 1)
        self._watch.add_data(truth, key, position)
        is_first = trajectory not in self._forcing.latest
        self._states.offer(State(inputs, truth), (trajectory, position), is_first=is_first)
        following = {**inputs, INPUT: _advanced(inputs[INPUT], truth, self._history)}
        self._states.offer(State(following, truth), (trajectory, position + 1), is_first=False)
        given = {name: inputs[name] for name in self._model_inputs or inputs if name in inputs}
        given[INPUT] = inputs[INPUT][self._history * len(truth) :]
        self._forcing.add(given, trajectory, position)

    def follow(
        self,
        inputs: Arrays,
        truth: Array,
        trajectory: Hashable,
        position: int,
        *,
        cells: Cells = EQUAL_CELLS,
        first: Array | None = None,
        most_work: float = math.inf,
    ) -> list[Scored]:
        """Advance a trajectory's rollouts to an observed step, and score them, the oldest first.

        One that cannot reach it ends. `first` is the model's draws for this step, if known. If
        `work` reaches `most_work`, nothing is returned, and the trajectory must not be continued.
        """
        step_work = prediction_work(1, math.prod(truth.shape[1:]))
        running = []
        for one in self._running.get(trajectory, ()):
            fits = one.prediction.shape[1:] == truth.shape
            is_in_reach = one.can_reach(
                inputs, position, horizon=self._horizon, unforced=self._unforced
            )
            if not (fits and is_in_reach):
                self._examine(one)
                continue
            while one.position < position:
                if self.work >= most_work:
                    self.note(OUT_OF_WORK)
                    return []
                self.work += step_work
                one.step_towards(partial(self._predict_again, truth), inputs, position)
                self._watch.add_prediction(one.rollout.steps, one.prediction, one.rollout.start)
            running.append(one)
        if not running or (trajectory, position) in self._restarts:
            if first is None:
                self.work += step_work
                first = self._predict([inputs], truth)
            running.append(SampleRollout(inputs, first, position, self._history))
            self._watch.add_prediction(1, first, running[-1].rollout.start)
            self._started += 1
        self._running[trajectory] = running
        return [self._score(one, truth, cells, trajectory) for one in running]

    def note(self, sentence: str) -> None:
        """Add to the verdict's notes."""
        self._notes.append(sentence)

    def conclude(
        self,
        channels: Sequence[str] = (),
        *,
        steps: int | None = None,
        work: float | None = None,
    ) -> RolloutFindings:
        """Go beyond the data, for so many steps or by default `BEYOND` times its length.

        The `work` for that limits the rollouts, and then their steps. Without it or `steps`, only
        a large grid is limited.
        """
        for one in [*self._last_scored, *chain.from_iterable(self._running.values())]:
            self._examine(one)
        errors = [
            HorizonErrors(count, *_defined_means(np.hstack(each)))
            for count, each in sorted(self._errors.items())
        ]
        symptoms = {name for name, count in self._symptoms.items() if 2 * count > self._examined}
        tried = self._started
        if self._forcing.is_steady and not self._is_table:
            length = steps or min(FURTHEST, max(SHORTEST, BEYOND * max(self._errors)))
            followed = self._watch.steps
            states = self._states.alike()
            cells = math.prod(states[0].truth.shape[1:])
            if cells > LARGE_CELLS and steps is None and work is None:
                states, length = states[:1], min(length, CELL_STEPS // cells)
                if length < max(SHORTEST // 2, followed):
                    length = 0
                    self.note(OF_LARGE_GRID)
            elif work is not None:
                count, length = _affordable(work, len(states), length, cells)
                states = states[:count]
            reached = self._go_beyond_data(states, length, symptoms)
            is_decisive = reached >= followed or self._watch.first_outside() == reached
            tried = len(states) if is_decisive else tried
        elif not self._is_table:
            self._notes.append(OF_FORCING)
        verdict = RolloutVerdict.of_errors(errors)
        outside = self._watch.first_outside()
        in_range = self._watch.steps if outside is None else outside - 1
        crossings = self._watch.crossings(in_range)
        quantities = self._quantities.comparisons()
        notes = [*describe_crossings(crossings, channels), *verdict.notes, *self._notes]
        notes += self._quantities.notes
        if outside is None and self._watch.widening(in_range) > 2:
            notes.append(OF_TREND)
        verdict = replace(
            verdict,
            compared=self._started,
            tried=tried,
            steps_in_range=in_range,
            leaves_range=outside is not None,
            wrong_sign=any(one.is_negative for one in crossings),
            channels=self._channel_errors.by_name(channels),
            quantities=quantities,
            spread=self._longest.spread(),
            notes=tuple(dict.fromkeys(notes)),
        )
        return RolloutFindings(verdict, errors, frozenset(symptoms))

    def _go_beyond_data(self, states: Sequence[State], length: int, symptoms: set[Symptom]) -> int:
        """Advance stored states as one batch, and return how many steps they have taken."""
        end = self._history * len(states[0].truth)
        rollouts = [Rollout(state.inputs[INPUT][None, :end], self._history) for state in states]
        for step in range(1, length + 1):
            if self._watch.widening(step) > WIDEST:
                return step - 1
            self._on_progress(f"watching the range of rollouts: step {step} of {length}")
            batch = [
                {**state.inputs, INPUT: rollout.next_input(state.inputs[INPUT][None, end:])[0]}
                for state, rollout in zip(states, rollouts, strict=True)
            ]
            outputs = self._predict_or_nan(batch, states[0].truth)
            starts = scratch.concatenate([rollout.start for rollout in rollouts])
            self._watch.add_prediction(step, outputs, starts)
            if self._watch.is_outside(step):
                if not scratch.on_disk(outputs) and _has_roughened(outputs, starts):
                    symptoms.add(Symptom.ROUGHNESS)
                return step
            for rollout, output in zip(rollouts, outputs, strict=True):
                rollout.advance(output[None])
        return length

    def _score(self, one: SampleRollout, truth: Array, cells: Cells, key: Hashable) -> Scored:
        steps, start = one.rollout.steps, one.rollout.start[0]
        truth = masked_like(start, truth)  # nothing is predicted where the start was invalid
        field = self._floors.true_field(key, truth, cells, start=start)
        model = np.mean([field.vrmse(draw) for draw in one.prediction], axis=0)
        errors = np.stack([model, field.vrmse(start), field.vrmse(field.spatial_mean())])
        self._errors[steps].append(errors)
        self._channel_errors.add(one.prediction[0], truth)
        self._quantities.add(one, steps, start, one.prediction[0], truth)
        scored = Scored(steps, one.prediction, start, truth, field, _defined_means(errors)[0])
        if math.isfinite(scored.error):
            self._last_scored[one] = scored
        return scored

    def _examine(self, ended: SampleRollout) -> None:
        self._quantities.end(ended)
        last = self._last_scored.pop(ended, None)
        if last is None:
            return
        if self._is_large or math.prod(last.truth.shape[1:]) >= SPREAD_CELLS:
            regions = iter(()) if self._is_mesh else errors_by_region(last.field, last.draws)
            self._longest.add(last.steps, last.error, regions)
        if last.error >= ACCURATE and not scratch.on_disk(last.truth):  # only a run gives advice
            self._examined += 1
            self._symptoms.update(symptoms_of(last.draws[0], last.truth))

    def _predict_again(self, like: Array, inputs: Arrays) -> Array:
        return np.asarray(self._predict_or_nan([inputs], like)[0])

    def _predict_or_nan(self, batch: Sequence[Arrays], like: Array) -> Array:
        """A model may refuse its own output. That ends the rollout, and not the evaluation."""
        try:
            return self._predict(batch, like)
        except Exception as e:
            self._notes.append(f"The model failed on its own output: {describe_error(e)[:200]}")
            failed = scratch.empty((len(batch), *like.shape), np.float32, like=[like])
            failed.fill(math.nan)
            return failed


class _Forcing:
    """Finds whether the given inputs stay the same, so that they are known beyond the data.

    Equal inputs of two distant samples prove nothing if a cycle may lie between them.
    """

    def __init__(self, *, unforced: bool, is_steady: bool) -> None:
        self._unforced = unforced
        self.latest: dict[Hashable, tuple[int, int]] = {}  # position and checksum, by trajectory
        self._has_evidence = is_steady
        self._changes = False

    @property
    def is_steady(self) -> bool:
        return self._has_evidence and not self._changes

    def add(self, given: Arrays, trajectory: Hashable, position: int) -> None:
        checksum = 0
        for array in given.values():
            checksum = zlib.crc32(np.ascontiguousarray(array).data, checksum)
        if trajectory in self.latest:
            earlier, earlier_checksum = self.latest[trajectory]
            self._changes |= checksum != earlier_checksum
            self._has_evidence |= self._unforced or position == earlier + 1
        self._has_evidence |= not any(array.size for array in given.values())
        self.latest[trajectory] = position, checksum


def _has_roughened(outputs: Array, starts: Array) -> bool:
    """Examine the rollout that has changed most."""
    changes = np.nan_to_num(abs(outputs - starts)).reshape(len(outputs), -1)
    worst = changes.max(axis=1).argmax()
    return any(map(is_rougher, masked_like(starts, outputs)[worst], starts[worst]))


def _affordable(work: float, count: int, length: int, cells: int) -> tuple[int, int]:
    """Return how many rollouts take how many steps. `SHORTEST` steps come before more rollouts."""
    while count > 1 and min(length, SHORTEST) * prediction_work(count, cells) > work:
        count -= 1
    return count, int(min(length, work / prediction_work(count, cells)))


def further_starts(steps: Sequence[PlacedStep]) -> list[tuple[Hashable, int]]:
    """Return the `restarts` that give the few trajectories of one simulation enough rollouts."""
    if steps[0].sample.member:
        return []
    positions = defaultdict[Hashable, list[int]](list)
    for earlier, step in zip([None, *steps], steps, strict=False):
        if earlier is None or earlier.sample is not step.sample:
            positions[step.trajectory].append(step.position)
    each = COMPARED // len(positions)
    return [
        (trajectory, own[len(own) * i // each])
        for trajectory, own in positions.items()
        for i in range(1, each)
    ]


def _advanced(inputs: Array, frame: Array, history: int) -> Array:
    """Return the input that follows a true frame, if the given channels stay the same."""
    end = history * len(frame)
    return scratch.concatenate([inputs[len(frame) : end], frame, inputs[end:]])


def _defined_means(errors: Array) -> list[float]:
    """Average the errors of the model and its baselines, (3, ...), where the truth varies."""
    defined = errors[:, ~np.isnan(errors[1])]
    return [*map(float, defined.mean(axis=1))] if defined.size else [math.nan] * len(errors)
