# mypy: disable-error-code="no-untyped-def, untyped-decorator, call-arg, unreachable"
"""The compiled loops over large fields. Load this module with `workflow.scans.kernels`."""

import numpy as np
from numba import njit, types
from numba.extending import intrinsic

SOURCE = types.Array(types.float32, 2, "C", readonly=True)
SCALE = types.Array(types.float64, 1, "C", readonly=True)
SIGNATURE = types.void(SOURCE, SCALE, SCALE, types.int64, types.float32[:, ::1])


@njit(SIGNATURE, nogil=True, cache=True, error_model="numpy")
def standardise(source, mean, std, first, out):
    """Write (source - mean) / std, computed in float64, to the rows of `out` from `first` on.

    Row i of `out` (rows times channels, cells) belongs to channel i modulo `len(mean)`.
    """
    for i in range(len(source)):
        channel = (first + i) % len(mean)
        centre, spread, values, row = mean[channel], std[channel], source[i], out[first + i]
        for j in range(len(values)):
            row[j] = (values[j] - centre) / spread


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


@njit(nogil=True, cache=True, error_model="numpy")
def scan(values, fill, scale, out, shift):
    """Measure (n,) values in one pass.

    Args:
        values: float32 or float64.
        fill: A value of the same type that counts as NaN.
        scale: The factor for `out`, applied in float64.
        out: Receives the scaled values, or None.
        shift: The origin of the sums, which are computed only without `out`.

    Returns:
        The extremes and the number of the values that are not NaN, and the sums of
        (value - shift) and of its square.
    """
    nan = values.dtype.type(np.nan)
    low = negated_high = infinity = values.dtype.type(np.inf)
    total = squares = 0.0
    count = 0
    for i in range(len(values)):
        value = nan if values[i] == fill else values[i]
        valid = value == value
        count += valid
        low = _minimum(low, value if valid else infinity)
        negated_high = _minimum(negated_high, -value if valid else infinity)
        if out is not None:
            out[i] = value * scale
        else:
            deviation = value - shift if valid else 0.0
            total = _add(total, deviation)
            squares = _add(squares, deviation * deviation)
    return low, -negated_high, count, total, squares
