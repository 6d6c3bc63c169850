"""A single-process producer of random particles for stream fault trials.

It starts quickly and writes at a fixed rate. Its output has no physical meaning.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from workflow.data.types import LENGTH, MASS, MOMENTUM, Box, Frame, Grid, Hosting, Series, Unit

DT_S = 1e-16
ELECTRON_KG = np.float64(9.1093837e-31)


@dataclass(frozen=True, kw_only=True)
class Ticker:
    """Outputs 0, 1, ..., last of `count` boxes along y with some particles each."""

    last: int
    count: int = 6
    particles: int = 20_000  # of a box, on average: they differ
    pace_s: float = 0.02  # least wall time between two outputs

    def offers(self) -> tuple[str, ...]:
        return ("e/mass", "e/momentum", "e/position", "e/positionOffset", "e/weighting")

    def boxes(self) -> int:
        return self.count

    def series(self) -> Series:
        units = {f"e/momentum/{a}": Unit(si=1e-22, dimension=MOMENTUM) for a in "xyz"}
        units |= {f"e/position/{a}": Unit(si=1e-7, dimension=LENGTH) for a in "xy"}
        units |= {f"e/positionOffset/{a}": Unit(si=1e-7, dimension=LENGTH) for a in "xy"}
        return Series(
            grid=Grid(shape=(16, 16 * self.count), spacing_m=(1e-7, 1e-7)),
            dt_s=DT_S,
            software="Billow trial",
            units=units
            | {
                "e/mass": Unit(si=1.0, dimension=MASS),
                "e/weighting": Unit(si=1.0, macro_weighted=True, weighting_power=1.0),
            },
        )

    def iterations(self, seed: int, *, hosting: Hosting) -> Iterator[tuple[Frame, ...]]:
        units = self.series().units
        rng = np.random.default_rng(seed)
        sizes = rng.integers(self.particles // 2, 3 * self.particles // 2, self.count)
        for iteration in range(self.last + 1):
            began = time.monotonic()
            yield tuple(self._frame(iteration, i, sizes[i], rng, units) for i in range(self.count))
            time.sleep(max(0.0, began + self.pace_s - time.monotonic()))

    def _frame(self, iteration, index, size, rng, units):  # type: ignore[no-untyped-def]
        arrays = {f"e/momentum/{a}": rng.random(size, np.float32) for a in "xyz"}
        arrays |= {f"e/position/{a}": rng.random(size, np.float32) for a in "xy"}
        arrays["e/positionOffset/x"] = rng.integers(0, 16, size, np.int32)
        arrays["e/positionOffset/y"] = rng.integers(16 * index, 16 * index + 16, size, np.int32)
        arrays["e/weighting"] = np.ones(size, np.float32)
        arrays["e/mass"] = np.broadcast_to(ELECTRON_KG, size)
        return Frame(
            stream="ticker",
            iteration=iteration,
            time_s=iteration * DT_S,
            dt_s=DT_S,
            box=Box(index=index, offset=(0, 16 * index), extent=(16, 16)),
            arrays=arrays,
            units=units,
        )
