"""The values with which files and solvers customarily mark invalid cells."""

from __future__ import annotations

import math

import numpy as np

NETCDF_FILL = 9.969209968386869e36
LARGEST = float(np.finfo(np.float32).max)
USUAL_FILLS = (
    *(-999.0, -999.9, -999.99, -9999.0, -9999.9, -9999.99, -99999.0, -999999.0, 9999.0, 99999.0),
    *(-32768.0, -32767.0, 32767.0, 65535.0, NETCDF_FILL, LARGEST, -LARGEST),
)
MIN_FILL = 999.0  # a smaller fill value could be the data of another field
MIN_POSITIVE_FILL = 1e9  # unless it is a usual one; a smaller value could be a pressure


def is_usual_fill(value: float) -> bool:
    """Return whether a value is one of `USUAL_FILLS`, perhaps rounded to float32."""
    return any(math.isclose(value, usual, rel_tol=1e-6) for usual in USUAL_FILLS)


def may_be_fill(value: float) -> bool:
    """Return whether a value is a usual fill value, or as far from ordinary data."""
    return is_usual_fill(value) or value <= -MIN_FILL or value >= MIN_POSITIVE_FILL
