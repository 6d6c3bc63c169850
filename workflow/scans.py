"""Measure and convert the values of a field without temporary arrays.

Large float arrays go through the compiled `workflow.kernels.scan`, which reads each value once.
Others use NumPy, because loading Numba takes a second.
"""

from __future__ import annotations

import importlib
import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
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


Place = tuple[int, int, str]  # of an array: its address, size and type
Results = dict[Place, tuple[Extremes, Moments] | None]

_results: ContextVar[Results | None] = ContextVar("results", default=None)  # see `once_for`


@cache
def kernels() -> Any:
    """Return `workflow.kernels`. Only large runs need it."""
    with collection_paused():
        return importlib.import_module("workflow.kernels")


def extremes(values: Array) -> Extremes:
    """Return the extremes of real values, without NaN."""
    if _is_large(values):
        return _measured(values)[0]
    if not values.size:
        return Extremes(math.nan, math.nan, 0)
    low = float(values.min())
    if not math.isnan(low):
        return Extremes(low, float(values.max()), 0)
    low, high = (float(choose.reduce(values, axis=None)) for choose in (np.fmin, np.fmax))
    return Extremes(low, high, int(np.count_nonzero(np.isnan(values))))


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
        return _scan(values, fill=fill, scale=scale, out=out.reshape(-1))[0]
    np.multiply(values, scale, out=out, dtype=np.float64, casting="same_kind")
    if math.isnan(fill):
        return extremes(values)
    filled = values == fill
    out[filled] = np.nan
    return extremes(np.where(filled, np.nan, values))


def moments(values: Array) -> Moments:
    """Return the moments of values with the compiled kernel, in float64."""
    return _measured(values if values.dtype in FLOATS else values.astype(np.float64))[1]


@contextmanager
def once_for(arrays: Iterable[Array]) -> Iterator[None]:
    """Measure each of these arrays at most once in the body, during which they must not change."""
    large = [array for array in arrays if _is_large(array)]  # keeps their addresses taken
    token = _results.set(dict.fromkeys(map(_place, large)))
    try:
        yield
    finally:
        _results.reset(token)


def _place(array: Array) -> Place:
    return array.ctypes.data, array.size, array.dtype.str


def _measured(values: Array) -> tuple[Extremes, Moments]:
    values = _flat(values)
    results = _results.get() or {}
    place = _place(values)
    result = results.get(place) or _measure(values)
    if place in results:
        results[place] = result
    return result


def _measure(values: Array) -> tuple[Extremes, Moments]:
    sample = values[:: len(values) // SAMPLED | 1]
    sample = np.sort(sample[np.isfinite(sample)])
    mean = float(sample[len(sample) // 2]) if len(sample) else 0.0
    for _ in range(2):  # sums about a poor estimate of the mean lose the variance
        found, total, squares = _scan(values, shift=mean)
        count = len(values) - found.invalid or math.nan
        error = total / count
        mean += error
        variance = max(squares / count - error * error, 0.0)
        if not math.isfinite(mean) or abs(error) <= MAX_SHIFT * math.sqrt(variance):
            break
    return found, Moments(mean, variance, found.invalid)


def _is_large(array: Array) -> bool:
    return array.size > BLOCK and array.dtype in FLOATS and array.flags.c_contiguous


def _flat(array: Array) -> Array:
    """Return a read-only vector, so that the kernel is not compiled again for writable ones."""
    flat = array.ravel().view()
    flat.flags.writeable = False
    return flat


def _scan(
    values: Array,
    *,
    fill: float = math.nan,
    scale: float = 1.0,
    out: Array | None = None,
    shift: float = 0.0,
) -> tuple[Extremes, float, float]:
    """Call the kernel. Return the extremes and its two sums."""
    arguments = _flat(values), values.dtype.type(fill), float(scale), out, shift
    low, high, count, total, squares = kernels().scan(*arguments)
    if not count:
        low = high = math.nan
    return Extremes(low, high, values.size - count), total, squares
