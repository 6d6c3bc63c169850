"""Sample storage for a replay shard: copies of small samples, or references to large ones."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from workflow import stored
from workflow.ragged import join
from workflow.types import Array


class SampleStore:
    """Float32 arrays by name and slot. The first slots use memory, committed as they fill.

    Args:
        shapes: Shape of each array of one sample.
        slots: Capacity in samples.
        limit: Maximum bytes in memory, or None for no limit.
        folder: Location of the Zarr arrays for the remaining slots.
    """

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, ...]],
        *,
        slots: int,
        limit: int | None,
        folder: Path | None,
    ) -> None:
        self.shapes = dict(shapes)
        size = sum(4 * math.prod(shape) for shape in shapes.values())
        self._near = slots if limit is None else min(slots, limit // max(size, 1))
        self._memory = {n: np.empty((self._near, *s), np.float32) for n, s in shapes.items()}
        self._disk: dict[str, Any] = {}
        if self._near < slots:
            from workflow.streams.archive.array import StoredRows  # import zarr only if needed

            assert folder is not None
            self._disk = {
                name: StoredRows(folder / name, count=slots - self._near, row=shape)
                for name, shape in shapes.items()
            }

    def put(self, slot: int, arrays: Mapping[str, Array]) -> None:
        """Copy a sample's arrays into a slot."""
        for name in self.shapes:
            if slot < self._near:
                self._memory[name][slot] = arrays[name]
            else:
                self._disk[name][slot - self._near] = arrays[name]

    def take(self, name: str, slots: Array, out: Array | None = None) -> Array:
        """Stack array `name` of the given slots into (len(slots), ...), copying each row once."""
        if out is None:
            out = np.empty((len(slots), *self.shapes[name]), dtype=np.float32)
        if not self._disk:  # mode="raise" would make an extra copy
            return np.take(self._memory[name], slots, axis=0, out=out, mode="clip")
        for row, slot in zip(out, slots, strict=True):
            if slot < self._near:
                row[...] = self._memory[name][slot]
            else:
                self._disk[name].read(int(slot) - self._near, row)
        return out

    def rows(self, slots: Array) -> dict[str, Array]:
        """Return all arrays of the given slots, stacked."""
        return {name: self.take(name, slots) for name in self.shapes}


class ReferenceStore:
    """Samples by slot. Their large arrays stay in the object store; see `workflow.stored`.

    Args:
        shapes: Shape of each array of one sample.
        ragged: Whether the shapes and types may differ; see `workflow.ragged`.
    """

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], *, ragged: bool = False) -> None:
        self.shapes, self._ragged = dict(shapes), ragged
        self.samples: dict[int, dict[str, Array]] = {}
        self.by_reference = False  # whether any sample had a stored array

    def put(self, slot: int, arrays: Mapping[str, Array]) -> None:
        """Keep the stored arrays of a sample, and copies of the others."""
        dtype = None if self._ragged else np.float32
        self.samples[slot] = {
            n: arrays[n] if stored.is_stored(arrays[n]) else np.array(arrays[n], dtype)
            for n in self.shapes
        }
        self.by_reference |= stored.any_stored(self.samples[slot])

    def rows(self, slots: Array) -> dict[str, Array]:
        """Return the samples in these slots, stacked or joined, without fetching them."""
        samples = [self.samples[slot] for slot in slots.tolist()]
        if self._ragged or not samples:
            return join(samples)
        return {name: stored.stack([sample[name] for sample in samples]) for name in self.shapes}
