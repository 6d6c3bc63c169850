"""Convert particles to phase-space points: u = gamma beta, its change, and position."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

import numpy as np

from transforms.records import (
    Float64,
    real_particle_si,
    unit_of,
    weighting_of,
    weighting_power,
)
from workflow.data.contract import ArrayMeaning, Channel, DataContract
from workflow.data.contract.particle_names import WEIGHTS
from workflow.data.contract.units import is_gamma_beta, parse_unit, unit_text
from workflow.data.types import DIMENSIONLESS, MASS, MOMENTUM, VELOCITY, Domain, Frame, Unit
from workflow.errors import ConfigError, DataError
from workflow.streams.openpmd.positions import position_cells, position_m
from workflow.streams.openpmd.step import StreamWarnings

SPEED_OF_LIGHT = 299_792_458.0  # [m/s] exact: SI Brochure, 9th edition (2019), section 2.2
ELECTRON_MASS = 9.1093837139e-31  # [kg]
MAX_MOMENTUM = 1e-12  # [kg m/s] 2 PeV/c: typical values above this are not SI momenta


@dataclass(frozen=True, kw_only=True)
class PhaseSpace:
    """Build an array with one row of phase-space coordinates per particle.

    The first three columns are the dimensionless u = p / (m c) = gamma beta of a physical particle
    along x, y, z. The columns for `change`, `position` and `weight` follow. Photons and species
    without a `mass` record use the electron mass.

    Units come from the stream: value * unitSI, divided by weighting ** weightingPower where the
    number is for the whole macro-particle (openPMD ED-PIC, macroWeighted).

    Attributes:
        species: Particle species.
        change: "always" adds u - u_prev over the last simulation step (not divided by dt), computed
            in float64 before normalisation. This requires the momentumPrev1 record.
        position: Axes whose position is added, as a fraction 0..1 of the box. Along an axis
            without a grid, the box spans its particles.
        weight: Add each row's statistical weight, scaled to a mean magnitude of 1. Use it with
            `Subsample(by="uniform")`; after a draw by weight it is always 1.
        name: Name of the output array, (n, 3 to 10) float32.
        momentum: Its components along x, y and z, such as [px, py, pz], if the species has no
            record `momentum`.
    """

    converts_units = "normalises"

    species: str = "e"
    change: Literal["always", "never"] = "always"
    position: tuple[Literal["x", "y", "z", "r"], ...] = ()
    weight: bool = False
    name: str = "particles"
    momentum: tuple[str, str, str] | None = None

    def __post_init__(self) -> None:
        if self.change not in ("always", "never"):
            raise ConfigError(
                f"PhaseSpace.change must be 'always' (needs momentumPrev1 in the stream) or "
                f"'never', got {self.change!r}."
            )
        if not self.species or not self.name:
            raise ConfigError(
                f"PhaseSpace requires a species and a name, got {self.species!r}, {self.name!r}."
            )
        if not set(self.position) <= set("xyzr") or len(set(self.position)) < len(self.position):
            raise ConfigError(
                "PhaseSpace.position must list distinct axes from x, y, z, r, got "
                f"{list(self.position)}."
            )

    def needs(self) -> tuple[str, ...]:
        records = [*(self.momentum or ["momentum"]), "weighting", "mass"]
        if self.change == "always":
            records.append("momentumPrev1")
        if self.position:
            records += ["position", "positionOffset"]
        return tuple(f"{self.species}/{record}" for record in records)

    def optional(self) -> tuple[str, ...]:
        records = [*WEIGHTS, "mass", *(["positionOffset"] if self.position else [])]
        return tuple(f"{self.species}/{record}" for record in records)

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        columns = 3 + 3 * (self.change == "always") + len(self.position) + self.weight
        return {self.name: (-1, columns)}

    def units(self) -> Mapping[str, str]:
        columns = ["u_x, u_y, u_z [m c]"]
        if self.change == "always":
            columns.append("their change in a step [m c]")
        columns += [f"{axis} [box]" for axis in self.position]
        if self.weight:
            columns.append("weight [mean]")
        return {self.name: ", ".join(columns)}

    def describe_arrays(self, source: DataContract) -> Mapping[str, ArrayMeaning]:
        vectors = ("u", "du") if self.change == "always" else ("u",)
        columns = [Channel(f"{vector}_{axis}", "m c") for vector in vectors for axis in "xyz"]
        columns += [Channel(axis, "box") for axis in self.position]
        columns += [Channel("weight", "mean")] * self.weight
        return {self.name: ArrayMeaning(tuple(columns))}

    @cached_property
    def _warnings(self) -> StreamWarnings:
        return StreamWarnings(f"PhaseSpace of {self.species}")

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        momentum = self.momentum or "momentum"
        u = normalised_momentum(frame, self.species, momentum, self._warnings)  # (n, 3) [m c]
        parts = [u]
        if self.change == "always":
            parts.append(u - normalised_momentum(frame, self.species, "momentumPrev1"))
        parts += [position_in_box(frame, self.species, axis)[:, None] for axis in self.position]
        if self.weight:
            weights = weighting_of(frame, self.species)
            if weights is None or self.species in frame.resampled or not weights.any():
                parts.append(np.ones((len(u), 1)))
            else:
                parts.append((weights / np.abs(weights).mean())[:, None])
        particles = np.concatenate(parts, axis=1).astype(np.float32)  # (n, 3 to 10)
        return dataclasses.replace(frame, arrays={**frame.arrays, self.name: particles})


def normalised_momentum(
    frame: Frame, species: str, record: str | Sequence[str], warnings: StreamWarnings | None = None
) -> Float64:
    """Return u = p / (m c) = gamma beta of physical particles, (n, 3).

    `record` is the name of the momentum, or the names of its three components.
    """
    components = [f"{record}/{axis}" for axis in "xyz"] if isinstance(record, str) else record
    paths = [f"{species}/{component}" for component in components]
    mass_path = f"{species}/mass"
    weighting = weighting_of(frame, species)
    mass = np.zeros(1)
    if mass_path in frame.arrays:
        cancels = weighting_power(frame, mass_path) == weighting_power(frame, paths[0])
        if weighting is None and cancels and frame.arrays[mass_path].all():
            weighting = np.ones(1)
        mass = real_particle_si(frame, mass_path, weighting)  # (n,) [kg]
    p = np.stack([real_particle_si(frame, path, weighting) for path in paths], axis=1)
    units = [_after_unit_si(unit_of(frame, path)) for path in paths]
    p *= [unit.si for unit in units]
    dimension, label = units[0].dimension, units[0].label
    if {unit.dimension for unit in units} not in ({MOMENTUM}, {VELOCITY}, {DIMENSIONLESS}):
        found = ", ".join(dict.fromkeys(unit_text(unit.dimension) or "1" for unit in units))
        raise DataError(
            f"{species}/{record} has the unit {found}, which is no momentum. Correct the unit, or "
            "select the components with transforms.columns:Columns."
        )
    if dimension == VELOCITY:
        return p / SPEED_OF_LIGHT
    if is_gamma_beta(label):
        return p
    # Writers that never set unitDimension also appear dimensionless, so the values decide.
    if dimension == DIMENSIONLESS and p.any() and np.median(np.abs(p[p != 0])) > MAX_MOMENTUM:
        if warnings:
            stated = f"in '{label}'" if label else "dimensionless"
            warnings.warn("unit", f"{record} is {stated} and is taken to be gamma beta.")
        return p
    if mass_path in frame.arrays and p.any():
        mass = mass * _kilograms_in(unit_of(frame, mass_path), mass_path)
    elif warnings and mass_path not in frame.arrays:
        warnings.warn("mass", "the species has no mass record, so momenta are in units of m_e c.")
    return p / (np.where(mass == 0, ELECTRON_MASS, mass) * SPEED_OF_LIGHT)[:, None]


def _after_unit_si(unit: Unit) -> Unit:
    """Return the unit of value * unitSI. It is not SI if a file states its unit only as text."""
    has_only_text = unit.label and unit.si == 1 and not any(unit.dimension)
    parsed = parse_unit(unit.label) if has_only_text else None
    return parsed or Unit(si=1.0, dimension=tuple(unit.dimension), label=unit.label)


def _kilograms_in(stored: Unit, path: str) -> float:
    unit = _after_unit_si(stored)
    if stored.label and unit.dimension != MASS:  # FBPIC's unitDimension is that of a length
        raise DataError(
            f"{path} has the unit '{stored.label}', which cannot be "
            "converted to kg. Correct it, or write the momentum in 'm c'."
        )
    return unit.si


def position_in_box(frame: Frame, species: str, axis: str) -> Float64:
    """Return the positions (n,) along an axis as fractions 0..1 of the box's extent."""
    box = frame.box
    domain = box.domain or Domain(axes=box.axes, first=box.offset, shape=box.extent)
    cells = position_cells(frame.arrays, frame.units, species, axis, domain)
    if cells is not None:
        i = box.axes.index(axis)
        return np.asarray((cells - box.offset[i]) / box.extent[i])
    metres = position_m(frame.arrays, frame.units, species, axis)
    if axis not in box.bounds_m:
        raise DataError(
            f"The simulation writes positions as lengths, but the box has no edges along {axis}. "
            f"Leave {axis} out of 'position'."
        )
    low, high = box.bounds_m[axis]
    return (metres - low) / (high - low) if high > low else np.full(len(metres), 0.5)
