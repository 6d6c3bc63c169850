"""Convert the ways in which users give a unit to openPMD metadata."""

from __future__ import annotations

import math
import re

import numpy as np

from workflow.contract.units import parse_unit
from workflow.errors import ConfigError
from workflow.types import Unit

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


def _parsed(text: str) -> Unit:
    if PRODUCT_AFTER_SLASH.search(text.replace("**", "^")):
        raise ConfigError(f"The unit '{text}' needs one symbol after each '/', as in W/m/K.")
    unit = parse_unit(text.strip() or "1")
    if unit is None:
        raise ConfigError(
            f"The unit '{text}' is not known. Write it like km/s, g/cm^3 or eV, or use billow.Unit."
        )
    return unit
