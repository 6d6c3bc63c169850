# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"
"""Compiled, cache-blocked loops for the mean of gradients on a CPU.

Sums over a block of values are accumulated in float64.
"""

from __future__ import annotations

import numpy as np
from numba import carray, njit, types  # type: ignore[attr-defined]
from numba.core.cgutils import voidptr_t
from numba.extending import intrinsic

from workflow.data.arrays.compiled import cached_njit

BLOCK = 1024  # gradient values per block
ADDRESSES = types.uintp[::1]
WEIGHTS = types.float64[::1]
REORDER = {"reassoc", "contract", "nsz"}  # fastmath flags needed for vectorisation


@njit(fastmath=REORDER)
def _four_products(a, b, c, d, e):
    by_b = by_c = by_d = by_e = a.dtype.type(0)
    for i in range(len(a)):
        by_b += a[i] * b[i]
        by_c += a[i] * c[i]
        by_d += a[i] * d[i]
        by_e += a[i] * e[i]
    return by_b, by_c, by_d, by_e


@njit(fastmath=REORDER)
def _product(a, b):
    total = a.dtype.type(0)
    for i in range(len(a)):
        total += a[i] * b[i]
    return total


@njit(error_model="numpy")
def _divide(total, number, mean):
    for i in range(len(total)):
        mean[i] = np.float32(total[i] / number)


@intrinsic
def _pointer(context, address):
    def build(context, builder, signature, arguments):
        return builder.inttoptr(arguments[0], voidptr_t)

    return types.voidptr(address), build


@njit(inline="always")
def _block(address, begin, end):
    """Return a view of elements begin:end of the float32 array at `address`."""
    return carray(_pointer(address), (end,), np.float32)[begin:end]  # type: ignore[call-arg]


@njit
def _add_share(total, weight, a):
    for i in range(len(total)):
        total[i] += weight * a[i]


@njit
def _add_shares(total, weights, a, b, c, d):
    w, x, y, z = weights
    for i in range(len(total)):
        total[i] = (((total[i] + w * a[i]) + x * b[i]) + y * c[i]) + z * d[i]


@njit
def _put_sum_of(addresses, weights, over, begin, end, update):
    total = np.zeros(end - begin)
    last = len(weights) - len(weights) % 4
    for row in range(0, last, 4):
        _add_shares(
            total,
            (weights[row], weights[row + 1], weights[row + 2], weights[row + 3]),
            _block(addresses[row], begin, end),
            _block(addresses[row + 1], begin, end),
            _block(addresses[row + 2], begin, end),
            _block(addresses[row + 3], begin, end),
        )
    for row in range(last, len(weights)):
        _add_share(total, weights[row], _block(addresses[row], begin, end))
    _divide(total, over, update[begin:end])


@cached_njit([types.void(ADDRESSES, WEIGHTS, types.float64, types.float32[::1])])
def put_sum(addresses, weights, over, update):
    """Write the weighted sum of the gradients, divided by `over`, to `update` (d,).

    The sum runs in order, in float64. `addresses` (k,) point to d float32 values each: gradients
    arrive separately, and stacking them would take as long as the rest of the work.
    """
    for begin in range(0, len(update), BLOCK):
        _put_sum_of(addresses, weights, over, begin, min(begin + BLOCK, len(update)), update)


@njit
def _add_products(addresses, begin, end, gram):
    for i in range(len(addresses)):
        mine = _block(addresses[i], begin, end)
        last = (i + 1) - (i + 1) % 4
        for j in range(0, last, 4):
            a, b, c, d = _four_products(
                mine,
                _block(addresses[j], begin, end),
                _block(addresses[j + 1], begin, end),
                _block(addresses[j + 2], begin, end),
                _block(addresses[j + 3], begin, end),
            )
            gram[i, j] += a
            gram[i, j + 1] += b
            gram[i, j + 2] += c
            gram[i, j + 3] += d
        for j in range(last, i + 1):
            gram[i, j] += _product(mine, _block(addresses[j], begin, end))


@cached_njit([types.void(ADDRESSES, types.float32[::1], types.float64[:, ::1])])
def put_mean_with_products(addresses, mean, gram):
    """Write the mean like `put_sum` and add all dot products to `gram` (k + 1, k + 1).

    `addresses` lists the k gradients and then `mean`. Only the lower triangle is filled.
    """
    ones = np.ones(len(addresses) - 1)
    for begin in range(0, len(mean), BLOCK):
        end = min(begin + BLOCK, len(mean))
        _put_sum_of(addresses, ones, np.float64(len(ones)), begin, end, mean)
        _add_products(addresses, begin, end, gram)
