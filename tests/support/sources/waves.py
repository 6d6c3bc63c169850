"""A travelling wave, apart from its tests so that the members' processes import no PyTorch."""

from dataclasses import dataclass

import numpy as np

import billow


def wave(shift, cells=32):
    x = 2 * np.pi * (np.arange(cells) - shift) / cells
    return np.sin(x) + 0.5 * np.cos(3 * x + 1)


@dataclass(frozen=True)
class Waves:
    """A member of an ensemble. Its noise is what a network can overfit."""

    cells: int = 16

    def offers(self):
        return ("u",)

    def boxes(self):
        return 1

    def series(self):
        grid, units = billow.Grid(shape=(self.cells,), spacing_m=(1.0,)), {"u": billow.Unit(si=1.0)}
        return billow.Series(grid=grid, dt_s=1.0, software="t", meshes=frozenset("u"), units=units)

    def iterations(self, seed, *, hosting):
        rng = np.random.default_rng(seed)
        box = billow.Box(index=0, offset=(0,), extent=(self.cells,))
        for i in range(10):
            u = wave(seed + i, self.cells) + rng.normal(0, 0.3, self.cells)
            yield (
                billow.Frame(stream="", iteration=i, time_s=i, dt_s=1, box=box, arrays={"u": u}),
            )
