"""Where a replay shard has the arrays of its samples: in memory, and on disk what does not fit."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from workflow.types import Array


class SampleStore:
    """Float32 arrays by name and slot. The first slots are in memory, which fills as they do.

    shapes: of one sample, by name. limit: bytes of samples in memory, None: all of them;
    the others lie in zarr arrays in `folder`.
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
            from workflow.streams.archive.array import StoredRows  # zarr, only where it is needed

            assert folder is not None
            self._disk = {
                name: StoredRows(folder / name, count=slots - self._near, row=shape)
                for name, shape in shapes.items()
            }

    def put(self, slot: int, arrays: Mapping[str, Array]) -> None:
        """Take a copy of a sample's arrays."""
        for name in self.shapes:
            if slot < self._near:
                self._memory[name][slot] = arrays[name]
            else:
                self._disk[name][slot - self._near] = arrays[name]

    def take(self, name: str, slots: Array, out: Array | None = None) -> Array:
        """One array of some samples, stacked (len(slots), ...); each row is copied once."""
        if out is None:
            out = np.empty((len(slots), *self.shapes[name]), dtype=np.float32)
        if not self._disk:  # mode "raise" would go through a further copy
            return np.take(self._memory[name], slots, axis=0, out=out, mode="clip")
        for row, slot in zip(out, slots, strict=True):
            if slot < self._near:
                row[...] = self._memory[name][slot]
            else:
                self._disk[name].read(int(slot) - self._near, row)
        return out
