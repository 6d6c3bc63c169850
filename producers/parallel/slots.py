"""Shared-memory buffers through which ranks pass their output to the producer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from producers.radiation import FarField
from producers.solver import cells, pic
from workflow.data.types import Array
from workflow.errors import DataError

Slabs = Sequence[pic.Slab]


@dataclass(frozen=True, kw_only=True)
class OutputSlot:
    """One rank's output of one iteration, in shared memory."""

    cells: tuple[Array, ...]  # per species (d, capacity) int32
    floats: tuple[Array, ...]  # per species (rows, capacity) float32: position, p(, p before)
    counts: Array  # (species,) int64
    fields: Array  # (6(, z), y, x) float32
    amplitude: Array  # (3, directions, frequencies) complex128; (3, 0, 0) without radiation

    @classmethod
    def of(
        cls, slabs: Slabs, zeros: pic.Allocate, detectors: tuple[int, int] = (0, 0)
    ) -> OutputSlot:
        """Allocate a slot for a rank's slabs. `detectors` is (directions, frequencies)."""
        plasma = slabs[0].plasma
        dimensions, single = len(plasma.grid), np.dtype(np.float32)
        room = [
            sum(slab.particles[index].capacity for slab in slabs)
            for index in range(len(plasma.species))
        ]
        rows = sum(len(slab.rows) for slab in slabs)
        return cls(
            cells=tuple(zeros((dimensions, n), np.dtype(np.int32)) for n in room),
            floats=tuple(zeros((plasma.width, n), single) for n in room),
            counts=zeros((len(plasma.species),), np.dtype(np.int64)),
            fields=zeros((6, *plasma.grid[2:], rows, plasma.grid[0]), single),
            amplitude=zeros((3, *detectors), np.dtype(np.complex128)),
        )

    def fill(self, slabs: Slabs) -> None:
        """Copy the present state of a rank's slabs."""
        self.counts[:] = 0
        for index in range(self.counts.size):
            for slab in slabs:
                self.counts[index] += self._pack(slab, index, int(self.counts[index]))
        start = slabs[0].rows.start
        for slab in slabs:
            rows = slice(slab.rows.start - start, slab.rows.stop - start)
            self.fields[..., rows, :] = slab.inside(slab.fields)

    def _pack(self, slab: pic.Slab, index: int, first: int) -> int:
        """Copy one species of a slab, starting at index `first`; return the particle count."""
        mine, species = slab.particles[index], slab.plasma.species[index]
        if len(mine) > mine.capacity:
            raise DataError(pic.overflow_message(slab, index, "output buffer", mine.capacity))
        n: int = cells.pack(
            mine.block,
            mine.starts,
            mine.count,
            slab.plasma.width,
            slab.shape,
            slab.rows.start,
            species.mass,
            pic.output_rows(slab.plasma),
            self.cells[index][:, first:],
            self.floats[index][:, first:],
        )
        return n

    def observe(self, far_fields: Sequence[FarField], charge: float) -> None:
        """Store the far-field amplitudes, scaled by `charge`, and reset the accumulators."""
        self.amplitude[...] = 0
        for far_field in far_fields:
            self.amplitude[...] += charge * np.moveaxis(far_field.amplitude(), -1, 0)
            far_field.reset()
