"""Measure and convert the values of a field without temporary arrays.

Large float arrays go through the compiled `arrays.kernels.scan`, which reads each value once.
Others use NumPy, because loading Numba takes a second.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from workflow.system.garbage import collection_paused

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
    """Return `workflow.data.arrays.kernels`. Only large runs need it."""
    with collection_paused():
        import workflow.data.arrays.kernels as compiled

    return compiled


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


def convert(
    values: Array, out: Array, *, scale: float = 1.0, fill: float = math.nan, final: bool = False
) -> Extremes:
    """Write `values * scale`, computed in float64, with NaN in place of `fill`.

    Args:
        values: Real numbers.
        out: Floats of the same shape, in other memory.
        scale: The factor of the unit.
        fill: A value that marks invalid cells.
        final: Whether `out` will not change. Within `once_for`, the same pass then measures it.

    Returns:
        The extremes of the other values, before scaling.
    """
    if _is_large(values) and _is_large(out):
        results = _results.get()
        if final and results and 0 < abs(scale) < math.inf:
            return _convert_and_measure(_flat(values), out.reshape(-1), scale, fill, results)
        return _scan(values, fill=fill, scale=scale, out=out.reshape(-1))[0]
    np.multiply(values, scale, out=out, dtype=np.float64, casting="same_kind")
    if math.isnan(fill):
        return extremes(values)
    filled = values == fill
    out[filled] = np.nan
    return extremes(np.where(filled, np.nan, values))


def copy(values: Array, out: Array) -> None:
    """Copy floats to an array that will not change. Within `once_for`, it keeps their results."""
    out[...] = values
    results = _results.get() or {}
    if _is_large(values) and _is_large(out) and results.get(_place(values)):
        _remember(results, out.reshape(-1), _measured(values))


def measure(values: Array) -> tuple[Extremes, Moments]:
    """Return the extremes and the moments of values with the compiled kernel, in float64."""
    return _measured(values if values.dtype in FLOATS else values.astype(np.float64))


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
    shift = _median(_sample(values))
    found, estimate = _scan(values, shift=shift)
    return found, _refined(values, estimate, shift)


def _convert_and_measure(
    values: Array, out: Array, scale: float, fill: float, results: Results
) -> Extremes:
    """Like `convert`, and add `out` to the results."""

    def converted(some: Array) -> Array:
        return np.asarray(some[some != fill].astype(np.float64) * scale, out.dtype)

    earlier = results.get(_place(values)) if math.isnan(fill) else None
    known = earlier[0] if earlier and not earlier[0].invalid else None
    shift = _median(converted(_sample(values)))  # as in `_measure`, to get the same bits
    found, estimate = _scan(values, fill=fill, scale=scale, out=out, shift=shift, known=known)
    low, high = sorted(converted(np.array([found.low, found.high])).tolist())
    _remember(results, out, (Extremes(low, high, found.invalid), _refined(out, estimate, shift)))
    return found


def _remember(results: Results, view: Array, result: tuple[Extremes, Moments]) -> None:
    """Add a view to the results for as long as its memory exists."""
    results[_place(view)] = result
    weakref.finalize(view.base, results.pop, _place(view), None)


def _sample(values: Array) -> Array:
    return values[:: len(values) // SAMPLED | 1]


def _median(sample: Array) -> float:
    finite = np.sort(sample[np.isfinite(sample)])
    return float(finite[len(finite) // 2]) if len(finite) else 0.0


def _refined(values: Array, estimate: Moments, shift: float) -> Moments:
    """Measure again if the sums were taken so far from the mean that they lost the variance."""
    is_close = abs(estimate.mean - shift) <= MAX_SHIFT * math.sqrt(estimate.variance)
    if is_close or not math.isfinite(estimate.mean):
        return estimate
    return _scan(values, shift=estimate.mean)[1]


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
    shift: float = math.nan,
    known: Extremes | None = None,
) -> tuple[Extremes, Moments]:
    """Call the kernel. The moments need a `shift`. `known` are of values that are all valid."""
    arguments = _flat(values), values.dtype.type(fill), float(scale), out, shift
    low, high, count, total, squares = kernels().scan(*arguments, known is not None)
    invalid = values.size - count
    if not count:
        return Extremes(math.nan, math.nan, invalid), Moments(math.nan, math.nan, invalid)
    error = total / count
    variance = max(squares / count - error * error, 0.0)
    return known or Extremes(low, high, invalid), Moments(shift + error, variance, invalid)
