"""Measure and convert the values of a field without temporary arrays.

Large float arrays go through the compiled `workflow.kernels.scan`, which reads each value once.
Others use NumPy, because loading Numba takes a second.
"""

from __future__ import annotations

import importlib
import math
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from workflow.garbage import collection_paused

Array = NDArray[Any]

BLOCK = 2**16  # values that stay in the cache as float64
FLOATS = (np.dtype(np.float32), np.dtype(np.float64))
SAMPLED = 61  # values that give a first estimate of the mean
MAX_SHIFT = 30.0  # standard deviations by which it may be wrong; this costs three digits


class Extremes(NamedTuple):
    """The smallest and the largest valid value, NaN if there is none, and the number of others."""

    low: float
    high: float
    invalid: int


class Moments(NamedTuple):
    """The mean and the variance of the values that are not NaN, and the number of others."""

    mean: float
    variance: float
    invalid: int


@cache
def kernels() -> Any:
    """Return `workflow.kernels`. Only large runs need it."""
    with collection_paused():
        return importlib.import_module("workflow.kernels")


def extremes(values: Array, *, skip: float = math.nan) -> Extremes:
    """Return the extremes of real values, without NaN and those equal to `skip`."""
    if _is_large(values):
        return _scan(values, skip, 1.0, None)
    rest = values if math.isnan(skip) else values[values != skip]
    invalid = values.size - rest.size
    if not rest.size:
        return Extremes(math.nan, math.nan, invalid)
    low = float(rest.min())
    if not math.isnan(low):
        return Extremes(low, float(rest.max()), invalid)
    invalid += int(np.count_nonzero(np.isnan(rest)))
    return Extremes(float(np.fmin.reduce(rest, None)), float(np.fmax.reduce(rest, None)), invalid)


def convert(values: Array, out: Array, *, scale: float = 1.0, fill: float = math.nan) -> Extremes:
    """Write `values * scale`, computed in float64, with NaN in place of `fill`.

    Args:
        values: Real numbers.
        out: Floats of the same shape, in other memory.
        scale: The factor of the unit.
        fill: A value that marks invalid cells.

    Returns:
        The extremes of the other values, before scaling.
    """
    if _is_large(values) and _is_large(out):
        return _scan(values, fill, scale, out.reshape(-1))
    np.multiply(values, scale, out=out, dtype=np.float64, casting="same_kind")
    if not math.isnan(fill):
        out[values == fill] = np.nan
    return extremes(values, skip=fill)


def moments(values: Array) -> Moments:
    """Return the moments of (n,) values with the compiled kernel, in float64."""
    values = _flat(values if values.dtype in FLOATS else values.astype(np.float64))
    sample = values[:: len(values) // SAMPLED | 1]
    sample = np.sort(sample[np.isfinite(sample)])
    mean = float(sample[len(sample) // 2]) if len(sample) else 0.0
    for _ in range(2):  # sums about a poor estimate of the mean lose the variance
        *_, count, total, squares = kernels().scan(
            values, values.dtype.type("nan"), 1.0, None, mean
        )
        if not count:
            return Moments(math.nan, math.nan, len(values))
        shift = total / count
        mean += shift
        variance = max(squares / count - shift * shift, 0.0)
        if math.isinf(mean) or abs(shift) <= MAX_SHIFT * math.sqrt(variance):
            break
    return Moments(mean, variance, len(values) - count)


def _is_large(array: Array) -> bool:
    return array.size > BLOCK and array.dtype in FLOATS and array.flags.c_contiguous


def _flat(array: Array) -> Array:
    """Return a read-only vector, so that the kernel is not compiled again for writable ones."""
    flat = array.ravel().view()
    flat.flags.writeable = False
    return flat


def _scan(values: Array, fill: float, scale: float, out: Array | None) -> Extremes:
    typed_fill = values.dtype.type(fill)
    low, high, count, *_ = kernels().scan(_flat(values), typed_fill, float(scale), out, 0.0)
    if not count:
        low = high = math.nan
    return Extremes(low, high, values.size - count)
