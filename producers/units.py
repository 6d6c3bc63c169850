"""PIConGPU's unit system and the attributes that it writes to each openPMD iteration."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from typing import Any

import numpy as np

from workflow.data.types import (
    ACTION,
    CHARGE,
    DIMENSIONLESS,
    ELECTRIC_FIELD,
    LENGTH,
    MAGNETIC_FIELD,
    MASS,
    MOMENTUM,
    PER_TIME,
    Series,
    Unit,
)

C = 299_792_458.0  # [m/s]
ELECTRON_MASS = 9.1093837139e-31  # [kg] CODATA 2022, as are the next two
ELEMENTARY_CHARGE = 1.602176634e-19  # [C]
EPS0 = 8.8541878188e-12  # [F/m]

AXES = ("x", "y", "z")
# Where a component lives in the cell, in x, y, z order as PIConGPU writes it.
YEE_POSITION: dict[str, tuple[float, ...]] = {
    "E/x": (0.5, 0.0, 0.0),
    "E/y": (0.0, 0.5, 0.0),
    "E/z": (0.0, 0.0, 0.5),
    "B/x": (0.0, 0.5, 0.5),
    "B/y": (0.5, 0.0, 0.5),
    "B/z": (0.5, 0.5, 0.0),
}


def software_version() -> str:
    """Return the installed Billow version, or "" if it is not installed."""
    try:
        return metadata.version("billow")
    except metadata.PackageNotFoundError:  # run from a bare checkout
        return ""


def plasma_frequency(density_m3: float) -> float:
    """omega_pe [rad/s] of electrons of a density [1/m^3]."""
    return float(np.sqrt(density_m3 / (EPS0 * ELECTRON_MASS))) * ELEMENTARY_CHARGE


@dataclass(frozen=True, kw_only=True)
class UnitSystem:
    """The units of a run: c dt, dt, mass and charge of a typical macro-particle of electrons."""

    cell_m: float
    dt_s: float
    weighting: float  # real particles per typical macro-particle
    dimensions: int = 2  # of space

    @property
    def length_m(self) -> float:
        return C * self.dt_s

    @property
    def mass_kg(self) -> float:
        return ELECTRON_MASS * self.weighting

    @property
    def charge_c(self) -> float:
        return ELEMENTARY_CHARGE * self.weighting

    @property
    def efield(self) -> float:
        """Unit of the electric field, m_e c / (e dt) [V/m]."""
        return ELECTRON_MASS * C / (ELEMENTARY_CHARGE * self.dt_s)

    @property
    def bfield(self) -> float:
        """Unit of the magnetic field [T]."""
        return self.efield / C

    def of_species(self, name: str) -> dict[str, Unit]:
        """Units of a species' components by path."""
        momentum = Unit(
            si=self.mass_kg * C, dimension=MOMENTUM, macro_weighted=True, weighting_power=1.0
        )
        cell = Unit(si=self.cell_m, dimension=LENGTH)
        return {
            **{f"{name}/position/{a}": cell for a in AXES[: self.dimensions]},
            **{f"{name}/positionOffset/{a}": cell for a in AXES[: self.dimensions]},
            **{f"{name}/momentum/{a}": momentum for a in AXES},
            **{f"{name}/momentumPrev1/{a}": momentum for a in AXES},
            f"{name}/weighting": Unit(
                si=1.0, dimension=DIMENSIONLESS, macro_weighted=True, weighting_power=1.0
            ),
            f"{name}/mass": Unit(si=self.mass_kg, dimension=MASS, weighting_power=1.0),
            f"{name}/charge": Unit(si=self.charge_c, dimension=CHARGE, weighting_power=1.0),
        }

    def of_fields(self) -> dict[str, Unit]:
        """Units of E and B by path."""
        electric = Unit(si=self.efield, dimension=ELECTRIC_FIELD)
        magnetic = Unit(si=self.bfield, dimension=MAGNETIC_FIELD)
        return {f"E/{a}": electric for a in AXES} | {f"B/{a}": magnetic for a in AXES}

    def yee_position(self) -> dict[str, tuple[float, ...]]:
        """Return the in-cell positions of the components of E and B."""
        return {path: at[: self.dimensions] for path, at in YEE_POSITION.items()}

    @property
    def radiated(self) -> float:
        """d2I / (domega dOmega) for |A|^2 = 1, equal to charge^2 / (16 pi^3 eps0 c) [J s]."""
        return self.charge_c**2 / (16.0 * np.pi**3 * EPS0 * C)

    def of_radiation(self) -> dict[str, Unit]:
        """Return the radiation units by path. As in PIConGPU, the unit of A applies to |A|^2."""
        amplitude = Unit(si=self.radiated, dimension=ACTION)
        return {
            **{f"Amplitude_distributed/{a}": amplitude for a in AXES},
            **{f"DetectorDirection/{a}": Unit(si=1.0) for a in AXES},
            "DetectorFrequency/omega": Unit(si=1.0 / self.dt_s, dimension=PER_TIME),
        }

    def constants(self, name: str, *, charge: float, mass: float) -> dict[str, float]:
        """Convert a real particle's charge [e] and mass [m_e], with PIConGPU's float32 rounding."""
        return {
            f"{name}/mass": float(np.float32(mass / self.weighting)),
            f"{name}/charge": float(np.float32(charge / self.weighting)),
        }

    def attributes(self) -> Mapping[str, Any]:
        """Attributes of every iteration under PIConGPU's names, with its types."""
        cell = np.float32(self.cell_m / self.length_m)
        eps0 = EPS0 / self.charge_c**2 * self.mass_kg * self.length_m**3 / self.dt_s**2
        return {
            "unit_length": np.float64(self.length_m),
            "unit_time": np.float64(self.dt_s),
            "unit_speed": np.float64(C),
            "unit_mass": np.float64(self.mass_kg),
            "unit_charge": np.float64(self.charge_c),
            "unit_energy": np.float64(self.mass_kg * C**2),
            "unit_efield": np.float64(self.efield),
            "unit_bfield": np.float64(self.bfield),
            "cell_width": cell,
            "cell_height": cell,
            "cell_depth": cell,
            "eps0": np.float32(eps0),
            "mue0": np.float32(1.0 / eps0),
            "sim_slides": np.uint32(0),
        }


def particle_records(species: Sequence[str], *, momentum_prev: bool) -> tuple[str, ...]:
    """Names of the records of particles in every iteration."""
    records = ["position", "positionOffset", "momentum", "weighting", "mass", "charge"]
    if momentum_prev:
        records.append("momentumPrev1")
    return tuple(f"{name}/{record}" for name in species for record in records)


def iteration_bytes(series: Series, *, particles: int) -> int:
    """Return the bytes per iteration for `particles` particles of each species.

    Assumes 4 bytes per value and excludes radiation.
    """
    paths = series.units.keys() - series.constants.keys()
    meshes = {path for path in paths if path.split("/")[0] in series.meshes}
    on_grid = {path for path in meshes if path.split("/")[0] in ("E", "B")}
    return 4 * (len(paths - meshes) * particles + len(on_grid) * math.prod(series.grid.shape))


def boundaries(dimensions: int) -> dict[str, Any]:
    """Return the boundary condition attributes of an iteration."""
    return {
        "particleBoundary": ["periodic"] * (2 * dimensions),
        "particleBoundaryParameters": ["none"] * (2 * dimensions),
    }


def algorithm_attributes(
    *, species: Sequence[str], dimensions: int, shape_order: int, pusher: str, fields: bool
) -> dict[str, Any]:
    """Return the attributes of openPMD's ED-PIC extension, by path within the iteration."""
    found = boundaries(dimensions)
    if fields:
        found |= {
            "fields/fieldSolver": "Yee",
            "fields/fieldBoundary": ["periodic"] * (2 * dimensions),
            "fields/fieldBoundaryParameters": ["none"] * (2 * dimensions),
            # PIConGPU sets these on the iteration only; the ED-PIC validator expects them here
            **{f"fields/{name}": value for name, value in boundaries(dimensions).items()},
            "fields/chargeCorrection": "none",
            "fields/currentSmoothing": "none",
        }
    for name in species:
        found |= {
            f"particles/{name}/currentDeposition": "Esirkepov",
            f"particles/{name}/particleInterpolation": "uniform",
            f"particles/{name}/particlePush": pusher,
            f"particles/{name}/particleShape": np.float64(shape_order),
            f"particles/{name}/particleSmoothing": "none",
        }
    return found
