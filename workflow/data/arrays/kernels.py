# mypy: disable-error-code="no-untyped-def, untyped-decorator, call-arg, unreachable"
"""The compiled loops over large fields. Load this module with `scans.kernels`."""

import numpy as np
from numba import njit, types
from numba.extending import intrinsic

from workflow.data.arrays.compiled import cached_njit

BLOCK = 1024  # values that stay in the first-level cache between the loops of `scan`
SOURCES = [types.Array(kind, 2, "C", readonly=True) for kind in (types.float32, types.float64)]
SCALE = types.Array(types.float64, 1, "C", readonly=True)
SIGNATURES = [types.void(one, SCALE, SCALE, types.int64, types.float32[:, ::1]) for one in SOURCES]


@cached_njit(SIGNATURES, nogil=True, error_model="numpy")
def standardise(source, mean, std, first, out):
    """Write (source - mean) * (1 / std), in float64, to the rows of `out` from `first` on.

    Row i of `out` (rows times channels, cells) belongs to channel i modulo `len(mean)`.
    """
    for i in range(len(source)):
        channel = (first + i) % len(mean)
        centre, factor, values, row = mean[channel], 1 / std[channel], source[i], out[first + i]
        for j in range(len(values)):
            row[j] = (values[j] - centre) * factor


@intrinsic
def _minimum(context, first, second):
    """The smaller of two numbers that are not NaN. Only with this promise does LLVM vectorise."""

    def generate(context, builder, signature, arguments):
        flags = ("nnan", "nsz")
        smaller = builder.fcmp_ordered("<", *arguments, flags=flags)
        return builder.select(smaller, *arguments, flags=flags)

    return first(first, first), generate


@intrinsic
def _add(context, total, term):
    """An addition that may be reordered. `fastmath` would also rearrange the terms themselves."""

    def generate(context, builder, signature, arguments):
        return builder.fadd(*arguments, flags=("reassoc",))

    return total(total, total), generate


@njit
def _extremes(values, fill, low, negated_high):
    """Extend the extremes, and count the valid values. All lanes have the values' own width."""
    infinity = values.dtype.type(np.inf)
    one = values.dtype.type(1)
    count = zero = values.dtype.type(0)
    for i in range(len(values)):
        value = values[i]
        valid = (value == value) & (value != fill)
        count = _add(count, one if valid else zero)
        low = _minimum(low, value if valid else infinity)
        negated_high = _minimum(negated_high, -value if valid else infinity)
    return low, negated_high, int(count)


@njit
def _sums(values, shift, all_valid):
    total = squares = 0.0
    for i in range(len(values)):
        value = values[i]
        valid = all_valid or value == value
        deviation = value - shift if valid else 0.0
        total = _add(total, deviation)
        squares = _add(squares, deviation * deviation)
    return total, squares


@njit
def _convert(values, fill, scale, out):
    nan = values.dtype.type(np.nan)
    if scale == 1:  # needs no float64
        for i in range(len(values)):
            out[i] = nan if values[i] == fill else values[i]
    else:
        for i in range(len(values)):
            out[i] = (nan if values[i] == fill else values[i]) * scale


@cached_njit(nogil=True, error_model="numpy")
def scan(values, fill, scale, out, shift, all_valid):
    """Measure (n,) values, reading each from memory once.

    Args:
        values: float32 or float64.
        fill: A value of the same type that becomes NaN in `out`. Without `out`, it must be NaN.
        scale: The factor for `out`, applied in float64.
        out: Receives the scaled values, or None.
        shift: The origin of the sums, or NaN to omit them.
        all_valid: Whether no value is NaN or `fill`. The extremes are then omitted.

    Returns:
        The extremes and the number of the valid values, and the sums of (value - shift) and of its
        square. The sums are those of `out`, if it is given.
    """
    low = negated_high = values.dtype.type(np.inf)
    total = squares = 0.0
    count = 0
    for first in range(0, len(values), BLOCK):
        block = values[first : first + BLOCK]
        valid = len(block)
        if not all_valid:
            low, negated_high, valid = _extremes(block, fill, low, negated_high)
        count += valid
        if out is not None:
            _convert(block, fill, scale, out[first : first + BLOCK])
        if not valid or np.isnan(shift):
            continue
        if out is None:
            sums = _sums(block, shift, valid == len(block))
        else:
            sums = _sums(out[first : first + BLOCK], shift, valid == len(block))
        total += sums[0]
        squares += sums[1]
    return low, -negated_high, count, total, squares
