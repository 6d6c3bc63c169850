"""Select the boxes of the simulation to train on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np

from workflow.errors import ConfigError, DataError
from workflow.plugins import MAX_SIZE, at_most
from workflow.types import Box, Dropped, Frame


@dataclass(frozen=True, kw_only=True)
class Boxes:
    """Keep the boxes that match a region, a list of indices, or both if both are given.

    Attributes:
        region: One half-open (start, stop) per axis x, y(, z). A box matches if its centre is
            inside, so adjacent regions never share a box.
        unit: Unit of `region`: "cells", or "fraction" of the grid (requires `grid`).
        grid: Size of the whole simulation in cells, x, y(, z).
        indices: Box indices.
    """

    region: tuple[tuple[float, float], ...] | None = None
    unit: Literal["cells", "fraction"] = "cells"
    grid: tuple[int, ...] | None = None
    indices: tuple[int, ...] | None = None

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "grid")
        if self.region is None and self.indices is None:
            raise ConfigError("Boxes requires 'region' or 'indices'. Set at least one.")
        if self.unit not in ("cells", "fraction"):
            raise ConfigError(f"Boxes.unit must be 'cells' or 'fraction', got {self.unit!r}.")
        for start, stop in self.region or ():
            if not start < stop:
                raise ConfigError(f"Boxes.region requires start < stop, got ({start}, {stop}).")
        if self.indices is not None and (not self.indices or min(self.indices) < 0):
            raise ConfigError(
                f"Boxes.indices must be one or more box indices >= 0, got {list(self.indices)}."
            )
        self._check_grid()

    def _check_grid(self) -> None:
        if self.region is None or self.unit == "cells":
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
        if self.indices is not None and box.index not in self.indices:
            return False
        return self.region is None or self._holds(self.region, box)

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        if self.selects(frame.box):
            return frame
        return Dropped(key=frame.key, by="Boxes", reason="not selected")

    def _holds(self, region: tuple[tuple[float, float], ...], box: Box) -> bool:
        if len(box.offset) != len(region):
            raise DataError(
                f"Boxes.region has {len(region)} axes, box {box.index} has {len(box.offset)}. "
                "Give one (start, stop) per axis of the simulation."
            )
        cells = self.grid if self.unit == "fraction" and self.grid else (1,) * len(region)
        centres = (o + e / 2 for o, e in zip(box.offset, box.extent, strict=True))
        return all(
            start * n <= centre < stop * n
            for (start, stop), n, centre in zip(region, cells, centres, strict=True)
        )
