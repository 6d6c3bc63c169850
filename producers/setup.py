"""The base class of particle-in-cell producers, and initial particle positions."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from producers.settings import SimulationSettings, Start
from producers.simulation import Simulation
from workflow.types import Array, Hosting


@dataclass(frozen=True, kw_only=True)
class Setup(SimulationSettings):
    """An electromagnetic plasma in a periodic box, 2D3V or 3D3V, of electrons and ions.

    Fields are written as E/x.., B/x..; species are e and i. Outputs are the iterations
    first_step, first_step + period, ... up to and with last_step. A concrete set-up says where the
    particles start.
    """

    def iterations(self, seed: int, *, hosting: Hosting) -> Simulation:
        """The outputs of one run; nothing is computed and no process is there before the first."""
        return Simulation(self, seed, hosting)


# ---------------------------------------------------------------- where particles start


def row_positions(setup: Setup, seed: int, row: int) -> tuple[Array, Array, np.random.Generator]:
    """Cells (d, n) int32 and places in them (d, n) of one species in a grid row.

    And the row's own generator, to draw the rest from.
    """
    rng = np.random.default_rng(np.random.SeedSequence(seed, spawn_key=(row,)))
    nx, nz = setup.grid[0], math.prod(setup.grid[2:])
    per_cell, dimensions = setup.particles_per_cell, len(setup.grid)
    n = nx * nz * per_cell
    cells = np.empty((dimensions, n), np.int32)
    cells[0] = np.tile(np.repeat(np.arange(nx), per_cell), nz)
    cells[1] = row
    if dimensions == 3:
        cells[2] = np.repeat(np.arange(nz), nx * per_cell)
    if setup.start is Start.RANDOM:  # float32 never rounds up to the next cell
        return cells, rng.random((dimensions, n), dtype=np.float32).astype(np.float64), rng
    return cells, np.tile(lattice(per_cell, dimensions), nx * nz), rng


def lattice(per_cell: int, dimensions: int = 2) -> Array:
    """Places in a cell (d, per_cell): the most nearly square lattice in x, y, at z = 1/2."""
    across = next(n for n in range(math.isqrt(per_cell), 0, -1) if per_cell % n == 0)
    along = per_cell // across
    x, y = np.meshgrid((np.arange(along) + 0.5) / along, (np.arange(across) + 0.5) / across)
    return np.stack([x.ravel(), y.ravel(), np.full(per_cell, 0.5)][:dimensions])
