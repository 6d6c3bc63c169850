"""Convert the ways in which users give a unit to openPMD metadata."""

from __future__ import annotations

import math
import re

import numpy as np

from workflow.data.contract.particle_names import MOMENTUM_RECORDS
from workflow.data.contract.units import parse_unit, two_readings, unit_text
from workflow.data.types import DIMENSIONLESS, MOMENTUM, VELOCITY, Unit
from workflow.errors import ConfigError

PRODUCT_AFTER_SLASH = re.compile(r"/\s*[\w^-]+(\s+|\s*\*\s*)[^\W\d]")  # as in W/m K


def as_unit(given: Unit | str | float) -> Unit:
    """Accept a Unit, a factor to SI, or a text such as "km/s"."""
    if isinstance(given, Unit):
        return given
    if isinstance(given, str):
        return _parsed(given)
    if not isinstance(given, int | float | np.number) or not 0 < float(given) < math.inf:
        raise ConfigError(f"A unit must be text, a positive factor or a Unit, got {given!r}.")
    return Unit(si=float(given))


def record_unit(path: str, given: Unit | str | float) -> Unit:
    """Like `as_unit`, but check that a text fits a record such as "e/momentum"."""
    unit = as_unit(given)
    record = path.partition("/")[2].partition("/")[0]
    if record not in MOMENTUM_RECORDS or not isinstance(given, str):
        return unit
    if unit.dimension not in (MOMENTUM, VELOCITY, DIMENSIONLESS):
        raise ConfigError(
            f"The unit '{given}' of {path} is no momentum, but {unit_text(unit.dimension)}. "
            "Write it like 'kg m/s' or 'MeV/c', or 'm c' for gamma beta."
        )
    return Unit(si=1.0, label="1") if unit == Unit(si=1.0) else unit  # which would mean SI


def _parsed(text: str) -> Unit:
    if PRODUCT_AFTER_SLASH.search(text.replace("**", "^")):
        raise ConfigError(f"The unit '{text}' needs one symbol after each '/', as in W/m/K.")
    if readings := two_readings(text):
        raise ConfigError(
            f"The unit '{text}' can mean {readings[0]} or {readings[1]}. Write one of these."
        )
    unit = parse_unit(text.strip() or "1")
    if unit is None:
        raise ConfigError(
            f"The unit '{text}' is not known, or is ambiguous. Write it like km/s, g/cm^3 or eV, "
            "or give its factor to SI. With 'a.u.', the values stay as they are."
        )
    return unit
