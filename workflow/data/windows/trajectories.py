"""Place samples along their trajectories, and roll a model out from one to the next.

A run's validation and `billow evaluate` both judge rollouts in this way.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.arrays.stored import fetched
from workflow.data.types import Array, Sample
from workflow.data.windows.period import ANY_INTERVAL, Instant, ModelStep
from workflow.data.windows.rollout import Rollout, latest_frame
from workflow.data.windows.steps import INPUT, POSITIONS, TARGET, count_steps, single_step

Arrays = Mapping[str, Array]
Predict = Callable[[Arrays], Array]  # from the inputs of one sample to its target

FURTHEST = 1000  # steps that a rollout takes at most to reach a validation sample


@dataclass(frozen=True, kw_only=True)
class Spacing:
    """How the samples of a simulation follow each other.

    Attributes:
        step: The interval between outputs; None without time windows.
        stride: The outputs in one model step.
        history: The number of input frames.
        apart: Each sample is a trajectory of its own, as a random patch is.
        unforced: The inputs between two samples are known, because only the time changes.
        is_steady: Nor is the time an input, so that the given inputs never change.
        prescribed_mesh: The motion of a mesh is known in advance.
        is_table: The cells are rows, and their step is only one part of the simulation's.
    """

    step: ModelStep | None = None
    stride: int = 1
    history: int = 0
    apart: bool = False
    unforced: bool = False
    is_steady: bool = False
    prescribed_mesh: bool = False
    is_table: bool = False


class PlacedStep(NamedTuple):
    """One model step of a sample. If it was trained on, it is not `scored` by `billow evaluate`."""

    arrays: Arrays
    simulation: Hashable
    trajectory: Hashable
    position: int
    scored: bool
    sample: Sample
    is_last: bool  # of its sample, whose time it then has


def place_of(sample: Sample) -> tuple[Hashable, int, tuple[int, ...]]:
    """Return a sample's simulation, and the index and extent of its box."""
    simulation = sample.member.index if sample.member else sample.stream
    return simulation, sample.box.index, sample.box.extent


def place_steps(samples: Iterable[Sample], spacing: Spacing) -> Iterator[PlacedStep]:
    """Number the steps of each member and box.

    An irregular interval starts a new trajectory. So does a motion of the mesh that is not
    prescribed, because a rollout cannot know it.
    """
    latest: dict[Hashable, tuple[Sample, int, int]] = {}  # sample, first iteration, output
    reached: dict[Hashable, int] = {}
    stride, history = spacing.stride, spacing.history
    for sample in samples:
        key = place_of(sample)
        first, output = sample.iteration, 0
        if key in latest and not spacing.apart:
            before, start, position = latest[key]
            outputs = outputs_between(before, sample, spacing)
            if outputs and (spacing.prescribed_mesh or not _has_moved(before, sample)):
                first, output = start, position + outputs
        latest[key] = sample, first, output
        trajectory, steps = (key, first, output % stride), count_steps(sample.arrays, history)
        for i, position in enumerate(range(output // stride - steps + 1, output // stride + 1)):
            if position > reached.get(trajectory, position - 1):
                reached[trajectory] = position
                is_last = i == steps - 1
                unseen = sample.member is not None or is_last
                arrays = single_step(sample.arrays, history, i)
                yield PlacedStep(arrays, key[0], trajectory, position, unseen, sample, is_last)


def _has_moved(earlier: Sample, later: Sample) -> bool:
    if POSITIONS not in later.arrays:
        return False
    return not np.array_equal(earlier.arrays[POSITIONS], later.arrays[POSITIONS])


def outputs_between(earlier: Sample, later: Sample, spacing: Spacing) -> int:
    """Return how many outputs one sample ends after another, or 0 if that is irregular."""
    step, history = spacing.step, spacing.history
    if step is None:
        return 0
    if step.tolerance == ANY_INTERVAL and history:  # times cannot show a missing output
        end = fetched(single_step(earlier.arrays, history))[TARGET]
        steps = count_steps(later.arrays, history)
        for shared in range(steps):
            inputs = fetched(single_step(later.arrays, history, shared))[INPUT]
            start = latest_frame(inputs[None], history, len(end))[0]
            if np.array_equal(start, end, equal_nan=True):
                return (steps - shared) * spacing.stride
        return 0
    timed = step.tolerance is not None and step.known and step.known.time_s
    if earlier.member and later.member and not timed:
        return later.member.step - earlier.member.step
    return step.count(Instant(later.iteration - earlier.iteration, later.time_s - earlier.time_s))


class SampleRollout:
    """The rollouts from one sample, one per draw, in physical units.

    Args:
        inputs: The sample's arrays without its target.
        prediction: The model's draws for them, (draws, channels, *grid).
        position: That of the sample along its trajectory.
        history: The number of input frames.

    Attributes:
        rollout: The frames.
        prediction, position: Those of the latest step.
    """

    def __init__(self, inputs: Arrays, prediction: Array, position: int, history: int) -> None:
        self._end = history * prediction.shape[1]  # of the frames in the input
        frames = inputs[INPUT][: self._end]
        frames = np.broadcast_to(frames, (len(prediction), *frames.shape))
        self.rollout = Rollout(frames, history)
        self._has_diverged = False
        self.prediction = prediction
        self._advance()
        self.position = position
        self._given = self._without_frames(inputs)

    def can_reach(self, inputs: Arrays, position: int, *, horizon: int, unforced: bool) -> bool:
        """Return whether a sample is within the horizon, and the inputs until then are known."""
        steps = position - self.position
        if not 0 < steps <= horizon - self.rollout.steps:
            return False
        if steps == 1:
            return True
        given = self._without_frames(inputs)
        if not unforced or any(given[name].shape != self._given[name].shape for name in given):
            return False
        return all(_is_uniform(given[name] - self._given[name]) for name in given)

    def step_towards(self, predict: Predict, inputs: Arrays, position: int) -> None:
        """Take one step towards a sample within reach, interpolating the given inputs linearly."""
        left = position - self.position
        given = self._without_frames(inputs)
        if left > 1:
            weight = (left - 1) / left
            given = {name: _between(given[name], self._given[name], weight) for name in given}
        self._given = given
        self.step(predict)

    def step(self, predict: Predict) -> None:
        """Take one step with the latest given inputs. A diverged model is not called again."""
        if not self._has_diverged:
            given = self._given[INPUT]
            given = np.broadcast_to(given, (len(self.prediction), *given.shape))
            inputs = self.rollout.next_input(given)
            self.prediction = scratch.stack([predict({**self._given, INPUT: x}) for x in inputs])
        self._advance()
        self.position += 1

    def _advance(self) -> None:
        self._has_diverged |= bool(scratch.count(is_lost, self.prediction, self.rollout.start))
        self.rollout.advance(self.prediction)

    def _without_frames(self, inputs: Arrays) -> Arrays:
        return {**inputs, INPUT: inputs[INPUT][self._end :]}


def is_lost(prediction: Array, start: Array) -> Array:
    """Return which cells are not finite, although they were valid at the start."""
    return np.asarray(~(np.isfinite(prediction) | np.isnan(start)))


def _between(first: Array, second: Array, weight: float) -> Array:
    return np.asarray(first + (second - first) * weight, first.dtype)


def _is_uniform(array: Array) -> bool:
    return not np.ptp(np.nan_to_num(array), axis=tuple(range(1, array.ndim))).any()
