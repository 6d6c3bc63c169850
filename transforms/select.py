"""Select the boxes of the simulation to train on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

import numpy as np

from workflow.data.plugins import MAX_SIZE, at_most
from workflow.data.types import Box, Dropped, Frame
from workflow.errors import ConfigError, DataError
from workflow.streams.openpmd.step import StreamWarnings


@dataclass(frozen=True, kw_only=True)
class Boxes:
    """Keep the boxes that match a region, a list of indices, or both if both are given.

    Attributes:
        region: One half-open (start, stop) per axis of the grid, in alphabetical order. A box
            matches if its centre is inside, so adjacent regions never share a box.
        unit: Unit of `region`: "cells" or "m", both counted from the coordinate origin, or
            "fraction" of the grid (requires `grid`), counted from its lower corner.
        grid: Size of the whole simulation in cells, x, y(, z).
        indices: Box indices.
    """

    region: tuple[tuple[float, float], ...] | None = None
    unit: Literal["cells", "fraction", "m"] = "cells"
    grid: tuple[int, ...] | None = None
    indices: tuple[int, ...] | None = None

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "grid")
        if self.region is None and self.indices is None:
            raise ConfigError("Boxes requires 'region' or 'indices'. Set at least one.")
        if self.unit not in ("cells", "fraction", "m"):
            raise ConfigError(f"Boxes.unit must be 'cells', 'fraction' or 'm', got {self.unit!r}.")
        for start, stop in self.region or ():
            if not start < stop:
                raise ConfigError(f"Boxes.region requires start < stop, got ({start}, {stop}).")
        if self.indices is not None and (not self.indices or min(self.indices) < 0):
            raise ConfigError(
                f"Boxes.indices must be one or more box indices >= 0, got {list(self.indices)}."
            )
        self._check_grid()

    def _check_grid(self) -> None:
        if self.region is None or self.unit != "fraction":
            return
        if self.grid is None or len(self.grid) != len(self.region) or min(self.grid) < 1:
            raise ConfigError(
                f"Boxes.grid must give the simulation size in cells on {len(self.region)} axes "
                f"when unit is 'fraction', got {self.grid}. Set it, or give the region in cells."
            )

    def needs(self) -> tuple[str, ...]:
        return ()

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {}

    def selects(self, box: Box) -> bool:
        """Return whether to keep a box. Readers call this before transferring its data."""
        if self.indices is not None and box.index not in self._indices:
            return False
        return self.region is None or self._holds(self.region, box)

    @cached_property
    def _indices(self) -> frozenset[int]:
        return frozenset(self.indices or ())

    @cached_property
    def _warnings(self) -> StreamWarnings:
        return StreamWarnings("Boxes")

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        if self.selects(frame.box):
            domain = frame.box.domain
            if self.region and domain and frame.box.extent == domain.shape:
                self._warnings.warn(
                    "whole",
                    "the only box covers the whole domain, so 'region' excludes nothing. Set "
                    "source.tiles to divide it.",
                )
            return frame
        return Dropped(key=frame.key, by="Boxes", reason="not selected")

    def _holds(self, region: tuple[tuple[float, float], ...], box: Box) -> bool:
        if len(box.offset) != len(region):
            raise DataError(
                f"Boxes.region has {len(region)} axes, box {box.index} has {len(box.offset)}. "
                "Give one (start, stop) per axis of the simulation."
            )
        cells = self.grid if self.unit == "fraction" and self.grid else (1,) * len(region)
        centres = np.add(box.offset, np.divide(box.extent, 2))
        if self.unit == "m":
            if box.domain is None or not box.domain.spacing_m:
                raise DataError("Boxes.unit is 'm', but no mesh gives the cell size. Use 'cells'.")
            centres = np.array([sum(box.bounds_m[axis]) / 2 for axis in box.axes])
        elif self.unit == "fraction" and box.domain is not None:
            domain = box.domain
            # Output that covers only a part of `grid` keeps its place in it.
            ends = np.add(domain.first, domain.shape)
            if min(domain.first) < 0 or (ends > cells).any():
                centres = centres - domain.first
                cells = domain.shape
        return all(
            start * n <= centre < stop * n
            for (start, stop), n, centre in zip(region, cells, centres, strict=True)
        )
