# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"
"""Compiled, cache-blocked means of sorted columns."""

from __future__ import annotations

import numpy as np
from numba import njit, types

GRADIENTS = types.Array(types.float32, 2, "C", readonly=True)
WIDTH = 256  # columns sorted at a time; about twenty gradients then fit in the cache
U_WIDTH = np.uintp(WIDTH)
STEPS = types.Array(types.int64, 2, "C", readonly=True)


@njit(error_model="numpy")
def _sort(gradients, begin, steps, rows, place, marks):
    """Sort up to WIDTH columns with a sorting network and return how many were sorted.

    Args:
        gradients: Gradients, (k, d).
        begin: First column.
        steps: Comparators (n, 2); each puts the smaller value in its first row.
        rows: Flat (k + 2, WIDTH) output. Two rows are spare, because an in-place conditional store
            is slow on some processors.
        place: Offset of each row in `rows`; updated in place.
        marks: (WIDTH,) output, NaN for columns that contain NaN and so have no order.
    """
    k, size = gradients.shape
    wide = min(size - begin, WIDTH)
    marks[:] = np.float32(0)
    for i in range(k):
        mine = gradients[i, begin : begin + wide]  # a slice, else this is not vectorized
        row = rows[place[i] : place[i] + np.uintp(wide)]
        for c in range(len(mine)):
            row[c] = mine[c]
            marks[c] += np.float32(0) if mine[c] == mine[c] else mine[c]
    for step in range(len(steps)):
        i, j = steps[step, 0], steps[step, 1]
        a, b, low, high = place[i], place[j], place[k], place[k + 1]
        for c in range(U_WIDTH):
            x, y = rows[a + c], rows[b + c]
            rows[low + c] = y if y < x else x
            rows[high + c] = x if y < x else y
        place[i], place[j], place[k], place[k + 1] = low, high, a, b
    return wide


@njit(error_model="numpy")
def _scratch_buffers(k):
    """Allocate `rows`, `place` and `marks` for `_sort`, and per-column totals."""
    place = np.arange(k + 2).astype(np.uintp) * U_WIDTH
    return (
        np.zeros((k + 2) * WIDTH, np.float32),
        place,
        np.zeros(WIDTH, np.float32),
        np.zeros(WIDTH),
    )


@njit(error_model="numpy")
def _put_mean(total, marks, number, wide, begin, update):
    for c in range(np.uintp(wide)):
        update[begin + c] = np.float32(total[c] / number) + marks[c]


@njit([types.void(GRADIENTS, STEPS, types.int64, types.int64, types.float32[::1])], cache=True)
def put_mean_of_sorted(gradients, steps, first, last, update):
    """Write the mean of sorted rows first..last of each column to `update` (d,).

    Rows are summed in order in float64. See `_sort` for `steps`.
    """
    rows, place, marks, total = _scratch_buffers(len(gradients))
    for begin in range(0, gradients.shape[1], WIDTH):
        wide = _sort(gradients, begin, steps, rows, place, marks)
        if first == last:  # the same bits, without a division
            middle, result = rows[place[first] :], update[begin : begin + wide]
            for c in range(len(result)):
                result[c] = middle[c] + marks[c]
            continue
        total[:] = 0.0
        for row in range(first, last + 1):
            at = place[row]
            for c in range(U_WIDTH):
                total[c] += rows[at + c]
        _put_mean(total, marks, last + 1 - first, wide, begin, update)


@njit([types.void(GRADIENTS, STEPS, types.int64, types.float32[::1])], cache=True)
def put_mean_around_median(gradients, steps, without, update):
    """Write each column's mean, omitting the `without` values farthest from its median.

    The kept values form a window in sorted order. It slides up while its lowest value is farther
    from the median than the next value above it.
    """
    k = len(gradients)
    keep = k - without
    rows, place, marks, total = _scratch_buffers(k)
    middle, start = np.zeros(WIDTH), np.zeros(WIDTH)  # start: lowest rank kept
    for begin in range(0, gradients.shape[1], WIDTH):
        wide = _sort(gradients, begin, steps, rows, place, marks)
        low, high = place[(k - 1) // 2], place[k // 2]
        for c in range(U_WIDTH):
            middle[c] = (np.float64(rows[low + c]) + np.float64(rows[high + c])) / 2.0
            total[c] = start[c] = 0.0
        for i in range(without):
            below, above = place[i], place[keep + i]
            for c in range(U_WIDTH):
                farther = rows[above + c] - middle[c] < middle[c] - rows[below + c]
                start[c] += 1.0 if farther else 0.0
        for row in range(k):
            at = place[row]
            for c in range(U_WIDTH):
                stays = (start[c] <= row) & (row < start[c] + keep)
                total[c] += np.float64(rows[at + c]) if stays else 0.0
        _put_mean(total, marks, keep, wide, begin, update)
