"""The member of `billow bench ensemble`: a hot spot that spreads on a periodic plate."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from workflow.data.types import Box, Frame, Grid, Hosting, Series, Unit

CELLS, OUTPUTS, PERIOD = 16, 10, 4


@dataclass(frozen=True)
class Heat:
    """Explicit finite differences with diffusivity `alpha`; the spot starts at the cell `x`."""

    alpha: float
    x: float

    def offers(self) -> tuple[str, ...]:
        return ("u",)

    def boxes(self) -> int:
        return 1

    def series(self) -> Series:
        grid, units = Grid(shape=(CELLS, CELLS), spacing_m=(1.0, 1.0)), {"u": Unit(si=1.0)}
        return Series(grid=grid, dt_s=1.0, software="heat", units=units, meshes=frozenset(units))

    def iterations(self, seed: int, *, hosting: Hosting) -> Iterator[tuple[Frame, ...]]:
        y, x = np.mgrid[:CELLS, :CELLS]
        u = np.exp(-((x - self.x) ** 2 + (y - CELLS / 2) ** 2) / 4)
        box = Box(index=0, offset=(0, 0), extent=(CELLS, CELLS))
        for i in range(1, OUTPUTS * PERIOD + 1):
            u = u + self.alpha * (sum(np.roll(u, s, a) for s in (1, -1) for a in (0, 1)) - 4 * u)
            if i % PERIOD == 0:
                yield (Frame(stream="", iteration=i, time_s=i, dt_s=1, box=box, arrays={"u": u}),)
