"""A producer that simulates PIConGPU's Kelvin-Helmholtz example and writes the same layout.

Two streams of electrons and protons pass each other in a periodic box, and the shear planes roll
up. The defaults are a 2D version of PIConGPU's example, which has 12 cells in z.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from producers import shear, units
from producers.setup import Setup, row_positions
from producers.shear import Perturbation
from producers.solver import pic
from workflow.data.types import Array
from workflow.errors import ConfigError

# Largest gamma with a verified growth rate (tests/physics/test_fast_flow.py).
TESTED_GAMMA = {pic.Shape.CIC: 1.5, pic.Shape.TSC: 1.3, pic.Shape.PCS: 1.2}


@dataclass(frozen=True, kw_only=True)
class KelvinHelmholtz(Setup):
    """A shear flow of electrons and ions along x, +v0 outside and -v0 in the middle half of y.

    Attributes:
        grid: Cells along x, y and optionally z; y must be a multiple of 4.
        shear_width_m: Width of the tanh velocity profile [m]; 0 gives a step, as in PIConGPU.
        perturbation: Mode to seed. If None, the instability grows from noise.
    """

    STREAM: ClassVar[str] = "khi"

    grid: tuple[int, ...] = (192, 512)
    shear_width_m: float = 0.0
    perturbation: Perturbation | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.shear_width_m < math.inf:
            raise ConfigError(
                f"shear_width_m must be non-negative and finite, got {self.shear_width_m}."
            )
        tested = TESTED_GAMMA[self.shape]
        if self.gamma > tested:
            warnings.warn(
                f"gamma = {self.gamma}: above {tested} with shape {self.shape.value}, numerical "
                "artefacts grow faster than the instability. Cold beams outrun the slowest light "
                "waves of the Yee grid (numerical Cherenkov radiation), and wide shapes blur the "
                "shear plane. Growth rates are unreliable.",
                stacklevel=4,
            )
        if self.grid[1] % 4:
            raise ConfigError(
                "grid must have a multiple of 4 cells in y so that the shear planes at 1/4 and "
                f"3/4 lie between cells, got {self.grid[1]}."
            )

    def particles(self, seed: int, row: int) -> tuple[Array, Array, Array, Array]:
        """See Setup. Ions share the electrons' positions and drift, so the plasma is neutral."""
        cells, inside, rng = row_positions(self, seed, row)
        y = row + inside[1]
        ions = np.zeros((3, y.size))
        width = self.shear_width_m / self.cell_m
        speed = shear.beta(self.gamma) * shear.profile(y, self.grid[1], width)  # [c]
        ions[0] = speed / np.sqrt(1.0 - speed * speed)
        electrons = ions + rng.normal(0.0, self.thermal, ions.shape)
        electrons[1] += self._seeded(cells[0] + inside[0], y)
        return cells, inside, electrons, ions

    @property
    def cold_growth_rate(self) -> Callable[[float], float] | None:
        """Cold-fluid growth rate [1/s] as a function of k_x [1/m]; None for a smooth profile."""
        return None if self.shear_width_m else self._growth_rate

    def _growth_rate(self, k: float) -> float:
        omega_pe = units.plasma_frequency(self.density_m3)
        return omega_pe * shear.growth_rate(k * units.C / omega_pe, self.gamma, self.mass_ratio)

    def _seeded(self, x: Array, y: Array) -> Array:
        """The perturbation's u_y at x, y [cells]."""
        if self.perturbation is None:
            return np.zeros_like(x)
        skin = units.C / units.plasma_frequency(self.density_m3) / self.cell_m  # [cells]
        k = self.perturbation.k(self.grid[0])
        kappa = shear.decay(k * skin, self.gamma, self.mass_ratio) / skin
        envelope = np.exp(-kappa * shear.distance_to_shear(y, self.grid[1]))
        return np.asarray(self.perturbation.amplitude * np.cos(k * x) * envelope)
