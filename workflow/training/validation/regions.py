"""Fit the rollouts of a large grid into their budget: on the whole grid, or on a region of it.

A local network needs only the cells within its reach for each step. With a halo of the reach times
the number of steps, the rollout in a region is therefore that of the whole grid. If a run reads
only parts of its outputs, that halo must lie inside a part.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.abilities.patches import RIM, cut_sides
from workflow.data.arrays import locality
from workflow.data.arrays.locality import Locality
from workflow.data.types import Array
from workflow.data.windows.rollout import Rollout
from workflow.data.windows.steps import INPUT, TARGET
from workflow.data.windows.trajectories import PlacedStep
from workflow.scoring.domain import axis_name
from workflow.scoring.rollouts import PredictMany, prediction_work
from workflow.training.validation.whole_outputs import LONG

Arrays = Mapping[str, Array]
SIDES = {1: 2**14, 2: 256, 3: 32}  # of a region, by the number of axes
NARROWEST = 8


@dataclass(frozen=True)
class Region:
    """The `scored` cells along each axis of a `grid`, and those that are `computed` for them."""

    grid: Sequence[int]
    scored: Sequence[range]
    computed: Sequence[range]

    @classmethod
    def central(
        cls, grid: Sequence[int], axes: Sequence[Locality], steps: int, divided: Sequence[bool]
    ) -> Region | None:
        """Return the one for so many steps. It takes all of an axis that its halo would cover.

        Along a `divided` axis of the domain it shrinks instead, and is None if too little is left.
        """
        scored, computed = [], []
        for length, axis, is_divided in zip(grid, axes, divided, strict=True):
            halo, side = steps * axis.reach, SIDES[len(grid)]
            if is_divided:
                room = length - 2 * (halo + axis.stride + 1)
                if room < NARROWEST:
                    return None
                side = int(min(side, room))
            first = (length - side) // 2
            last = first + side
            if halo + axis.stride >= first:
                scored.append(range(length))
                computed.append(range(length))
                continue
            low = int(first - halo) // axis.stride * axis.stride
            high = math.ceil((last + halo) / axis.stride) * axis.stride
            scored.append(range(first, last))
            computed.append(range(low, high))
        return cls(grid, scored, computed)

    @property
    def is_whole(self) -> bool:
        return [*map(len, self.scored)] == [*self.grid]

    def describe(self, labels: Sequence[str], corner: Sequence[int]) -> str:
        """Name the scored cells, whose first is at `corner`. `labels` are the `Box.axes`."""
        names = (axis_name(i, len(self.grid), labels) for i in range(len(self.grid)))
        axes = zip(names, corner, self.scored, strict=True)
        spans = (f"{name} {first}:{first + len(cells)}" for name, first, cells in axes)
        return f"the cells {', '.join(spans)}"

    def crop(self, arrays: Arrays, cells: Sequence[range]) -> dict[str, Array]:
        """Copy some cells of the arrays that lie on the grid."""
        where: Any = (..., *(slice(own.start, own.stop) for own in cells))
        return {
            name: np.array(np.asarray(a)[where] if a.shape[1:] == (*self.grid,) else a)
            for name, a in arrays.items()
        }


@dataclass(frozen=True)
class Extent:
    """The `steps` of the data that are compared in a `region`, and the work of one."""

    steps: Sequence[PlacedStep]
    region: Region
    step_work: int

    @property
    def work(self) -> int:
        return self.step_work * length_of(self.steps)


def affordable_extent(
    steps: Sequence[PlacedStep], predict: PredictMany, traits: NetworkTraits, work: float
) -> Extent | None:
    """Choose among the newest steps. A long rollout is preferred to the whole grid.

    One step in a region is always affordable, unless a part has no room for its halo.
    """
    steps = _newest(steps)
    first = steps[0].arrays
    grid = first[TARGET].shape[1:]
    whole = Region(grid, [*map(range, grid)], [*map(range, grid)])
    divided = [*map(any, cut_sides(steps[0].sample.box, [True] * len(grid)))]
    if traits.reach is None:
        on_part = _OnParts(predict, first, whole)
        axes = locality.measure(on_part.of_fields, on_part.fields, grid)
    else:
        axes = [Locality(traits.reach, traits.stride)] * len(grid)

    def extent(count: int, region: Region) -> Extent:
        sizes = [*map(len, region.computed)]
        spans = locality.divide(sizes, axes)
        cells = [sum(len(span.cells) for span in own) for own in spans] if spans else sizes
        return Extent(steps[:count], region, prediction_work(1, math.prod(cells)))

    long = next((i for i in range(1, len(steps)) if length_of(steps[:i]) >= LONG), len(steps))
    for count in range(long, 0, -1):
        if not any(divided) and extent(count, whole).work <= work:
            return extent(count, whole)
        region = Region.central(grid, axes, length_of(steps[:count]), divided)
        if region is not None and (count == 1 or extent(count, region).work <= work):
            return extent(count, region)
    return None


def _newest(steps: Sequence[PlacedStep]) -> Sequence[PlacedStep]:
    """Return those from the last start that leaves a long rollout, or else all."""
    starts = (i for i in range(len(steps)) if length_of(steps[i:]) >= LONG)
    return steps[max(starts, default=0) :]


def length_of(steps: Sequence[PlacedStep]) -> int:
    """Return the model steps from the start of the first to the end of the last."""
    return steps[-1].position - steps[0].position + 1


class _OnParts:
    """Predicts parts of one step of the data."""

    def __init__(self, predict: PredictMany, arrays: Arrays, whole: Region) -> None:
        self._predict = predict
        self._arrays = arrays
        self._whole = whole
        self._names = [name for name, a in arrays.items() if a.shape[1:] == (*whole.grid,)]

    def fields(self, cells: Sequence[Any]) -> list[Array]:
        part = self._whole.crop(self._arrays, [range(own[0], own[-1] + 1) for own in cells])
        return [part[name][None] for name in self._names]

    def of_fields(self, fields: list[Array]) -> Array:
        inputs = {**self._arrays, **{n: f[0] for n, f in zip(self._names, fields, strict=True)}}
        like = inputs.pop(TARGET)
        return _predict_part(self._predict, inputs, like)


def _predict_part(predict: PredictMany, inputs: Arrays, like: Array) -> Array:
    """A rim tells the model that these cells are not the domain, and conserve nothing."""
    return predict([{**inputs, RIM: np.zeros(2 * (like.ndim - 1))}], like)


class RegionRollout:
    """A `PredictMany` for one rollout of a region's scored cells, which carries the halo along.

    Args:
        predict: The model.
        region: Where it is rolled out.
        arrays: The whole first step.
        history: The number of input frames.
    """

    def __init__(self, predict: PredictMany, region: Region, arrays: Arrays, history: int) -> None:
        self._predict = predict
        self._inputs = region.crop(arrays, region.computed)
        self._like = self._inputs.pop(TARGET)
        self._end = history * len(self._like)
        self._rollout = Rollout(self._inputs[INPUT][None, : self._end], history)
        pairs = zip(region.scored, region.computed, strict=True)
        self._scored: Any = (..., *(slice(s.start - c.start, s.stop - c.start) for s, c in pairs))

    def __call__(self, samples: Sequence[Arrays], like: Array) -> Array:
        """Take the next step. Given channels can have changed only by a constant."""
        (inputs,) = samples
        given = self._inputs[INPUT][self._end :]
        changes = np.nan_to_num(inputs[INPUT][self._end :] - given[self._scored])
        given = given + changes.mean(axis=tuple(range(1, given.ndim)), keepdims=True)
        vectors = {name: array for name, array in inputs.items() if array.ndim < like.ndim}
        whole = self._inputs | vectors | {INPUT: self._rollout.next_input(given[None])[0]}
        output = _predict_part(self._predict, whole, self._like)
        self._rollout.advance(output)
        return np.asarray(output[self._scored])
