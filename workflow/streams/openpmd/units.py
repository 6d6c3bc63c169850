"""Convert the ways in which users give a unit to openPMD metadata."""

from __future__ import annotations

import math
import re

import numpy as np

from workflow.errors import ConfigError
from workflow.types import Unit

BASE_UNITS = ("m", "kg", "s", "A", "K", "mol", "cd")
DERIVED_UNITS = {
    "Hz": "1/s",
    "N": "kg m/s^2",
    "Pa": "N/m^2",
    "J": "N m",
    "W": "J/s",
    "C": "A s",
    "V": "W/A",
    "T": "V s/m^2",
}


def as_unit(given: Unit | str | float) -> Unit:
    """Accept a Unit, a factor to SI, or a product of SI units such as "kg m/s^2"."""
    if isinstance(given, Unit):
        return given
    if isinstance(given, str):
        return Unit(si=1.0, dimension=_dimension(given))
    if not isinstance(given, int | float | np.number) or not 0 < float(given) < math.inf:
        raise ConfigError(f"A unit must be text, a positive factor or a Unit, got {given!r}.")
    return Unit(si=float(given))


def _dimension(text: str) -> tuple[float, ...]:
    total = np.zeros(len(BASE_UNITS))
    for i, product in enumerate(text.replace("**", "^").split("/")):
        factors = product.replace("*", " ").split()
        if i and len(factors) != 1:
            raise ConfigError(f"The unit '{text}' needs one symbol after each '/', as in W/m/K.")
        for factor in factors:
            match = re.fullmatch(r"([A-Za-z]+|1)(?:\^(-?\d+))?", factor)
            if match is None or match[1] not in ("1", *BASE_UNITS, *DERIVED_UNITS):
                raise ConfigError(
                    f"The unit '{text}' is not known. Combine "
                    f"{', '.join([*BASE_UNITS, *DERIVED_UNITS])}, or use billow.Unit."
                )
            power = int(match[2] or 1) * (-1 if i else 1)
            if match[1] in BASE_UNITS:
                total[BASE_UNITS.index(match[1])] += power
            elif match[1] != "1":
                total += power * np.array(_dimension(DERIVED_UNITS[match[1]]))
    return tuple(total.tolist())
