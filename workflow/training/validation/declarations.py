"""Find the periodic axes and conserved channels that a model could declare, but does not."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from workflow.data.types import Array
from workflow.ingest.assumption_check import CONSERVED, PERIODIC, REPEATED, override
from workflow.scoring.domain import (
    CellSizes,
    Change,
    find_conservation,
    find_periodicity,
    find_repeats,
    without_repeats,
)

MIN_EDGE_CELLS = 4  # in all samples; with fewer, a shock at the edge would look like a wall


@dataclass(frozen=True)
class Declarations:
    """A network's `periodic`, and settings of `Supervised`; None if the model has no such one."""

    periodic: bool | Sequence[bool] | None = None
    conserved: Sequence[int] | None = None
    repeated: Sequence[int] | None = None
    cell_sizes: CellSizes = ()

    def unused(self, changes: Sequence[Change]) -> list[str]:
        """Return the overrides that would declare what else the validation samples show."""
        changes = [change for change in changes if change[0].shape == changes[0][0].shape]
        if self.repeated:
            changes = [(self._distinct(a), self._distinct(b)) for a, b in changes]
        elif overrides := self._of_repeats([later for _, later in changes]):
            return overrides
        return [*self._of_axes([later for _, later in changes]), *self._of_channels(changes)]

    def _distinct(self, frame: Array) -> Array:
        return without_repeats(frame, self.repeated or ())

    def _of_repeats(self, frames: Sequence[Array]) -> list[str]:
        """Repeated cells that are not declared would mislead all other findings."""
        if self.periodic is None or self.repeated is None:
            return []
        counts = [find_repeats(frames, axis) for axis in range(frames[0].ndim - 1)]
        declared = np.resize(self.periodic, len(counts)).tolist()
        shown = [bool(wraps or count) for wraps, count in zip(declared, counts, strict=True)]
        return [override(PERIODIC, shown), override(REPEATED, counts)] if any(counts) else []

    def _of_axes(self, frames: Sequence[Array]) -> list[str]:
        grid = frames[0].shape[1:]
        if self.periodic is None or len(frames) * np.prod(grid) < MIN_EDGE_CELLS * max(grid):
            return []
        declared = np.resize(self.periodic, len(grid)).tolist()
        shown = [
            bool(wraps or find_periodicity(frames, axis).holds)
            for axis, wraps in enumerate(declared)
        ]
        return [] if shown == declared else [override(PERIODIC, shown)]

    def _of_channels(self, changes: Sequence[Change]) -> list[str]:
        if self.conserved is None:
            return []
        shown = [
            channel
            for channel in range(len(changes[0][0]))
            if channel in self.conserved
            or find_conservation(changes, channel, self.cell_sizes).holds
        ]
        return [] if {*shown} == {*self.conserved} else [override(CONSERVED, shown)]
