"""The base class of particle-in-cell producers, and initial particle positions."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from producers.settings import SimulationSettings, Start
from producers.simulation import Simulation
from workflow.data.types import Array, Hosting


@dataclass(frozen=True, kw_only=True)
class Setup(SimulationSettings):
    """Base class for periodic electromagnetic electron-ion simulations, 2D3V or 3D3V.

    Subclasses implement `particles`; see `SimulationSettings` for the settings. The meshes E and B
    and the species e and i are written at first_step, first_step + period, ... up to and including
    last_step.
    """

    def iterations(self, seed: int, *, hosting: Hosting) -> Simulation:
        """Return an iterator over the outputs. Ranks start when the first is requested."""
        return Simulation(self, seed, hosting)


# ---------------------------------------------------------------- initial positions


def row_positions(setup: Setup, seed: int, row: int) -> tuple[Array, Array, np.random.Generator]:
    """Generate the initial positions of one species in a grid row.

    Returns:
        Cell indices (d, n) int32, in-cell positions (d, n), and the row's random generator for
        further draws.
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
    """Return in-cell positions (d, per_cell) on the squarest x-y lattice, at z = 1/2."""
    across = next(n for n in range(math.isqrt(per_cell), 0, -1) if per_cell % n == 0)
    along = per_cell // across
    x, y = np.meshgrid((np.arange(along) + 0.5) / along, (np.arange(across) + 0.5) / across)
    return np.stack([x.ravel(), y.ravel(), np.full(per_cell, 0.5)][:dimensions])
