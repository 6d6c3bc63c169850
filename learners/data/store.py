"""Sample storage for a replay shard: copies of small samples, or references to large ones."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from learners.data.disk_rows import DiskRows
from workflow.data.abilities.ragged import combine, join
from workflow.data.arrays import stored
from workflow.data.types import Array

FIRST_BYTES = 2**28  # of address space that a store without a limit reserves at first
FIRST_SLOTS = 2**20


class SampleStore:
    """Arrays by name and slot. The first slots use memory, and the others use disk.

    Room is reserved in steps that double it, and memory is committed only as it fills.
    An array is stored as float32 until a sample has it as float64.

    Args:
        shapes: Shape of each array of one sample.
        slots: Expected capacity in samples. It doubles whenever it is exceeded.
        limit: Maximum bytes in memory, or None for no limit.
        folder: Location of the files for the remaining slots.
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
        self._capacity = slots
        self._slots = min(slots, FIRST_SLOTS)  # that are reserved
        if limit is None:
            sample_bytes = max(1, 4 * sum(map(math.prod, shapes.values())))
            self._slots = min(self._slots, 1 + FIRST_BYTES // sample_bytes)
        self._limit = limit
        self._folder = folder
        self._used: set[int] = set()
        self._allocate(dict.fromkeys(shapes, np.dtype(np.float32)))

    def _allocate(self, dtypes: Mapping[str, np.dtype[Any]]) -> None:
        shapes = self.shapes
        slots = self._slots
        limit = self._limit
        size = sum(dtypes[name].itemsize * math.prod(shape) for name, shape in shapes.items())
        self._near = slots if limit is None else min(slots, limit // max(size, 1))
        self._memory = {n: np.empty((self._near, *s), dtypes[n]) for n, s in shapes.items()}
        self._disk: dict[str, DiskRows] = {}
        if self._near < slots:
            assert self._folder is not None
            self._disk = {name: DiskRows(self._folder / f"{name}.rows") for name in shapes}

    def put(self, slot: int, arrays: Mapping[str, Array]) -> None:
        """Copy a sample's arrays into a slot."""
        widens = any(arrays[n].dtype == np.float64 != a.dtype for n, a in self._memory.items())
        if widens or slot >= self._slots:
            self._move(slot, arrays)
        self._used.add(slot)
        for name, held in self._memory.items():
            if slot < self._near:
                held[slot] = arrays[name]
            else:
                row = np.array(arrays[name], held.dtype, order="C")
                self._disk[name].write(slot - self._near, row)

    def _move(self, new: int, arrays: Mapping[str, Array]) -> None:
        """Move all samples to storage that has the slot `new` and the precision of `arrays`."""
        old = copy.copy(self)  # its files stay open when they are replaced
        if new >= self._capacity:
            self._capacity = 2 * new
        if new >= self._slots:
            self._slots = min(self._capacity, 2 * new)
        self._allocate(
            {
                name: np.dtype(np.float64) if arrays[name].dtype == np.float64 else held.dtype
                for name, held in self._memory.items()
            }
        )
        for slot in sorted(self._used):
            self.put(
                slot, {name: values[0] for name, values in old.stacked(np.array([slot])).items()}
            )

    def take(self, name: str, slots: Array, out: Array | None = None) -> Array:
        """Stack array `name` of the given slots into (len(slots), ...), copying each row once."""
        if out is None or out.dtype != self._memory[name].dtype:
            out = np.empty((len(slots), *self.shapes[name]), dtype=self._memory[name].dtype)
        if not self._disk:  # mode="raise" would make an extra copy
            return np.take(self._memory[name], slots, axis=0, out=out, mode="clip")
        for row, slot in zip(out, slots, strict=True):
            if slot < self._near:
                row[...] = self._memory[name][slot]
            else:
                self._disk[name].read(int(slot) - self._near, row)
        return out

    def stacked(self, slots: Array) -> dict[str, Array]:
        """Return all arrays of the given slots, stacked."""
        return {name: self.take(name, slots) for name in self.shapes}


class ReferenceStore:
    """Samples by slot. Their large arrays stay in the object store, as `StoredArray`.

    Args:
        shapes: Shape of each array of one sample.
        ragged: Whether the shapes and types may differ; see `workflow.data.abilities.ragged`.
    """

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], *, ragged: bool = False) -> None:
        self.shapes = dict(shapes)
        self._ragged = ragged
        self.samples: dict[int, dict[str, Array]] = {}
        self.by_reference = False  # whether any sample had a stored array

    def put(self, slot: int, arrays: Mapping[str, Array]) -> None:
        """Keep the stored arrays of a sample, and copies of the others."""
        self.samples[slot] = {name: self._kept(arrays[name]) for name in self.shapes}
        self.by_reference |= stored.any_stored(self.samples[slot])

    def _kept(self, array: Array) -> Array:
        if stored.is_stored(array):
            return array
        return np.array(array, None if self._ragged or array.dtype == np.float64 else np.float32)

    def stacked(self, slots: Array) -> dict[str, Array]:
        """Return the samples in these slots, stacked or joined, without fetching them."""
        samples = [self.samples[slot] for slot in slots.tolist()]
        if self._ragged or not samples:
            return join(samples)
        return combine(samples)
