"""Derive the descriptor of each box from the sketches of its latest outputs.

The driver does this in stream order, because a reader or a shard sees only some outputs of a box.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from workflow.data.types import Array, Descriptor, Member
from workflow.ingest.sketches import Sketches, octaves
from workflow.system.prefixes import under, with_prefixes

OUTPUTS = 5  # over which the median is taken; one bad output spoils two changes
SINGLE = -1  # in place of the index of a member


class Regime(NamedTuple):
    """The octave of an output's highest pace, or else spread, and the box that has it."""

    octave: int
    box: int


class Descriptors(NamedTuple):
    """Those of one output: `values` has a row for each of the ascending `boxes`."""

    boxes: Array
    values: Array

    def of(self, box: int) -> Descriptor:
        """Return that of one box, which may be unknown."""
        place = int(self.boxes.searchsorted(box))
        if place == len(self.boxes) or self.boxes[place] != box:
            return Descriptor()
        return Descriptor(*self.values[place].tolist())

    def regime(self) -> Regime | None:
        """Return None if all boxes are uniform and at rest."""
        for column in self.values.T:
            if not np.isnan(column).all():
                place = np.nanargmax(column)
                return Regime(math.floor(column[place]), int(self.boxes[place]))
        return None


class _Simulation(NamedTuple):
    """What is remembered of one simulation.

    Attributes:
        boxes: All that were read so far, ascending.
        measured: Their latest descriptors before the median, (boxes, 2, OUTPUTS).
        last_boxes: Those of the last output.
        projections: Theirs.
    """

    boxes: Array = np.empty(0, np.int64)
    measured: Array = np.empty((0, 2, OUTPUTS))
    last_boxes: Array = np.empty(0, np.int64)
    projections: Array = np.empty(0)

    def after(self, new: Sketches) -> _Simulation:
        boxes = np.union1d(self.boxes, new.boxes)
        measured = np.full((len(boxes), 2, OUTPUTS), np.nan)
        measured[boxes.searchsorted(self.boxes)] = self.measured
        rows = boxes.searchsorted(new.boxes)
        measured[rows, :, :-1] = measured[rows, :, 1:]
        measured[rows, :, -1] = np.column_stack([self._paces(new), new.spreads])
        return _Simulation(boxes, measured, new.boxes, new.projections)

    @np.errstate(all="ignore")
    def _paces(self, new: Sketches) -> Array:
        paces = np.full(len(new.boxes), np.nan)
        if self.projections.shape[1:] == new.projections.shape[1:]:
            _, before, now = np.intersect1d(
                self.last_boxes, new.boxes, assume_unique=True, return_indices=True
            )
            changes = new.projections[now] - self.projections[before]
            paces[now] = octaves(np.square(changes).sum(axis=-1))
        return paces

    def descriptors(self) -> Descriptors:
        """Return the lower medians of the known values, for the last output."""
        ordered = np.sort(self.measured[self.boxes.searchsorted(self.last_boxes)])  # NaN is last
        middle = (np.isfinite(ordered).sum(axis=-1, keepdims=True) - 1) // 2
        return Descriptors(self.last_boxes, np.take_along_axis(ordered, middle, -1)[..., 0])


@dataclass(frozen=True)
class SketchHistory:
    """The running simulations, by member. It is immutable, so checkpoints use earlier ones."""

    simulations: Mapping[int, _Simulation] = field(default_factory=dict)

    def after(self, new: Sketches, member: Member | None) -> tuple[SketchHistory, Descriptors]:
        """Return the history with a further output, and the descriptors of that output."""
        index = SINGLE if member is None else member.index
        running = self.simulations if member is None or member.running is None else member.running
        simulations = {i: self.simulations[i] for i in running if i in self.simulations}
        simulations[index] = self.simulations.get(index, _Simulation()).after(new)
        return SketchHistory(simulations), simulations[index].descriptors()

    def state(self) -> dict[str, Array]:
        """Return the arrays "<member>/<name>"."""
        return with_prefixes({i: one._asdict() for i, one in self.simulations.items()})

    @classmethod
    def from_state(cls, state: Mapping[str, Array]) -> SketchHistory:
        """Invert `state`."""
        indices = {int(name.partition("/")[0]) for name in state}
        return cls({i: _Simulation(**under(f"{i}/", state)) for i in sorted(indices)})
