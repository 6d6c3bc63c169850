"""Counter-streaming beams: the two-stream and the filamentation instability.

Two uniform electron beams stream in opposite directions through ions at rest. In 2D the grid spans
x and y, so the beam direction selects the instability:

    along x    two-stream: bunching along the beams (E_x), fastest at k v0 = 0.612 omega_pe
    along z    filamentation (cold Weibel): parallel currents pinch, with B in the plane; the growth
               rate rises with k up to beta omega_pe / sqrt(gamma)
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from producers import shear
from producers.setup import Setup, row_positions
from producers.shear import Perturbation
from workflow.data.types import Array
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class CounterBeams(Setup):
    """Two equal counter-streaming electron beams, with ions at rest.

    Attributes:
        along: Beam axis.
        particles_per_cell: Macro-particles per cell and species; must be even.
        perturbation: Adds amplitude cos(k x) to u of both beams along the beam axis.
    """

    STREAM: ClassVar[str] = "beams"

    grid: tuple[int, ...] = (192, 32)
    along: Literal["x", "y", "z"] = "x"
    particles_per_cell: int = 16
    perturbation: Perturbation | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.along not in ("x", "y", "z"):
            raise ConfigError(f"along must be 'x', 'y' or 'z', got '{self.along}'.")
        if self.particles_per_cell % 2:
            raise ConfigError(
                "particles_per_cell must be even (half for each beam), got "
                f"{self.particles_per_cell}."
            )

    def particles(self, seed: int, row: int) -> tuple[Array, Array, Array, Array]:
        """See Setup. Both beams start at the same positions, so charge and current cancel."""
        cells, inside, rng = row_positions(self, seed, row)
        inside[:, 1::2] = inside[:, ::2]
        sign = np.where(np.arange(inside.shape[1]) % 2, -1.0, 1.0)
        electrons = rng.normal(0.0, self.thermal, (3, sign.size))
        beam = electrons["xyz".index(self.along)]
        beam += sign * self.gamma * shear.beta(self.gamma)
        if self.perturbation is not None:
            k = self.perturbation.k(self.grid[0])
            beam += self.perturbation.amplitude * np.cos(k * (cells[0] + inside[0]))
        return cells, inside, electrons, np.zeros_like(electrons)
