"""Per-particle records of a frame in SI units, following openPMD's ED-PIC extension."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from workflow.data.contract.particle_names import WEIGHTS
from workflow.data.types import Array, Frame, Unit
from workflow.errors import INIT_ADVICE, DataError

Float64 = NDArray[np.float64]


def array_of(frame: Frame, path: str) -> Array:
    """Return a real component as stored, or raise DataError."""
    if path not in frame.arrays:
        record = "/".join(path.split("/")[:2]) + "/"
        if others := [p for p in frame.arrays if p.startswith(record)]:
            raise DataError(
                f"{path}: not in the frame, which has {', '.join(others)}. Select components by "
                f"name with transforms.columns:Columns. {INIT_ADVICE}"
            )
        raise DataError(f"{path}: not in the frame. Have the simulation write it. {INIT_ADVICE}")
    if np.iscomplexobj(frame.arrays[path]):
        raise DataError(f"{path} is complex. Convert it in a transform of your own.")
    return frame.arrays[path]


def unit_of(frame: Frame, path: str) -> Unit:
    """Return a component's unit, or raise DataError."""
    if path not in frame.units:
        raise DataError(f"{path}: the stream gives no unit (unitSI); it cannot be interpreted.")
    return frame.units[path]


def weights_path(frame: Frame, species: str) -> str | None:
    """Return the path of a species' weights, if it has them under a usual name."""
    paths = (f"{species}/{name}" for name in WEIGHTS)
    return next((path for path in paths if path in frame.arrays), None)


def weighting_of(frame: Frame, species: str) -> Float64 | None:
    """Return the physical particles per macro-particle, (n,), or None without such a record."""
    path = weights_path(frame, species)
    if path is None:
        return None
    return array_of(frame, path).astype(np.float64) * frame.units.get(path, Unit(si=1.0)).si


def weighting_power(frame: Frame, path: str) -> float:
    """Return the power of the weighting that a component's stored values include."""
    unit = unit_of(frame, path)
    return unit.weighting_power if unit.macro_weighted else 0.0


def real_particle_si(frame: Frame, path: str, weighting: Float64 | None) -> Float64:
    """Return a record component per physical particle in SI units, (n,)."""
    values = array_of(frame, path).astype(np.float64) * unit_of(frame, path).si
    power = weighting_power(frame, path)
    if not power or path.partition("/")[2] in WEIGHTS:
        return values
    if weighting is None:
        raise DataError(
            f"{path} is macroWeighted, but the species has no weighting. Have the simulation "
            "write it."
        )
    return values / weighting**power
