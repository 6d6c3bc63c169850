# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"
"""Compiled, cache-blocked loops over gradients.

Differences are taken in float32 before squaring. This avoids cancellation between nearly equal
gradients, and a huge Byzantine gradient cannot reduce the precision of other distances. Sums over
BLOCK values are accumulated in float64.
"""

from __future__ import annotations

import numpy as np
from numba import carray, njit, types  # type: ignore[attr-defined]
from numba.core.cgutils import voidptr_t
from numba.extending import intrinsic

BLOCK = 1024  # gradient values per block
GRADIENTS = types.Array(types.float32, 2, "C", readonly=True)
GROUPS = types.int64[:, ::1]
ADDRESSES = types.uintp[::1]
WEIGHTS = types.float64[::1]
REORDER = {"reassoc", "contract", "nsz"}  # fastmath flags needed for vectorisation


@njit(fastmath=REORDER)
def _squared_distance(a, b):
    total = np.float32(0)
    for i in range(len(a)):
        way = a[i] - b[i]
        total += way * way
    return total


@njit(fastmath=REORDER)
def _four_squared_distances(a, b, c, d, e):
    to_b = to_c = to_d = to_e = np.float32(0)
    for i in range(len(a)):
        b_way, c_way, d_way, e_way = a[i] - b[i], a[i] - c[i], a[i] - d[i], a[i] - e[i]
        to_b += b_way * b_way
        to_c += c_way * c_way
        to_d += d_way * d_way
        to_e += e_way * e_way
    return to_b, to_c, to_d, to_e


@njit([types.void(GRADIENTS, types.float64[:, ::1])], cache=True)
def add_squared_distances(gradients, squared):
    """Add the squared distances of gradients (k, d) to the lower triangle of `squared`."""
    k, size = gradients.shape
    for begin in range(0, size, BLOCK):
        end = min(begin + BLOCK, size)
        for i in range(k):
            mine = gradients[i, begin:end]
            for j in range(0, i - i % 4, 4):
                a, b, c, d = _four_squared_distances(
                    mine,
                    gradients[j, begin:end],
                    gradients[j + 1, begin:end],
                    gradients[j + 2, begin:end],
                    gradients[j + 3, begin:end],
                )
                squared[i, j] += a
                squared[i, j + 1] += b
                squared[i, j + 2] += c
                squared[i, j + 3] += d
            for j in range(i - i % 4, i):
                squared[i, j] += _squared_distance(mine, gradients[j, begin:end])


@njit(fastmath=REORDER)
def _four_products(a, b, c, d, e):
    by_b = by_c = by_d = by_e = np.float32(0)
    for i in range(len(a)):
        by_b += a[i] * b[i]
        by_c += a[i] * c[i]
        by_d += a[i] * d[i]
        by_e += a[i] * e[i]
    return by_b, by_c, by_d, by_e


@njit(fastmath=REORDER)
def _product(a, b):
    total = np.float32(0)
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


@njit([types.void(ADDRESSES, WEIGHTS, types.float64, types.float32[::1])], cache=True)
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


@njit([types.void(ADDRESSES, types.float32[::1], types.float64[:, ::1])], cache=True)
def put_mean_with_products(addresses, mean, gram):
    """Write the mean like `put_sum` and add all dot products to `gram` (k + 1, k + 1).

    `addresses` lists the k gradients and then `mean`. Only the lower triangle is filled.
    """
    ones = np.ones(len(addresses) - 1)
    for begin in range(0, len(mean), BLOCK):
        end = min(begin + BLOCK, len(mean))
        _put_sum_of(addresses, ones, np.float64(len(ones)), begin, end, mean)
        _add_products(addresses, begin, end, gram)


@njit([types.void(GRADIENTS, types.float64[:, ::1])], cache=True)
def add_products(rows, gram):
    """Add all dot products of the rows (k, d) to the lower triangle of `gram` (k, k)."""
    addresses = np.array([rows[i].ctypes.data for i in range(len(rows))], np.uintp)
    for begin in range(0, rows.shape[1], BLOCK):
        _add_products(addresses, begin, min(begin + BLOCK, rows.shape[1]), gram)


@njit(fastmath={"contract"})
def _add_four(total, share, a, b, c, d):
    for i in range(len(total)):
        total[i] = total[i] + share * a[i] + share * b[i] + share * c[i] + share * d[i]


@njit(fastmath={"contract"})
def _add(total, share, a):
    for i in range(len(total)):
        total[i] += share * a[i]


@njit([types.void(GRADIENTS, types.int64, types.int64, GROUPS, types.float32[:, ::1])], cache=True)
def put_means(gradients, first_column, last_column, groups, means):
    """Write the mean of the gradients in each row of `groups` to `means` (g, columns).

    Values are scaled before they are added, to avoid overflow.
    """
    share = np.float32(1 / groups.shape[1])
    for begin in range(first_column, last_column, BLOCK):
        end = min(begin + BLOCK, last_column)
        for g in range(len(groups)):
            total = means[g, begin - first_column : end - first_column]
            total[:] = 0
            group = groups[g]
            last = len(group) - len(group) % 4
            for n in range(0, last, 4):
                _add_four(
                    total,
                    share,
                    gradients[group[n], begin:end],
                    gradients[group[n + 1], begin:end],
                    gradients[group[n + 2], begin:end],
                    gradients[group[n + 3], begin:end],
                )
            for n in range(last, len(group)):
                _add(total, share, gradients[group[n], begin:end])
