"""Means of the sorted columns of a tensor (k, d), added in float64.

On a CPU, a sorting network compares whole rows. Its result for a column depends on nothing else,
not even on the processor, and is NaN if the column has one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache

import numpy as np
import torch
from torch import Tensor

from learners.runtime import devices

FEW_EXTREMES = 2  # up to which a GPU removes them one by one, instead of sorting


def trimmed_mean(rows: Tensor, trim: int, *, overwrite: bool = False) -> Tensor:
    """Average each column without its `trim` lowest and `trim` highest values."""
    end = len(rows) - trim
    if devices.is_on_host(rows):
        return _mean(_compared(rows, selection(len(rows), trim, end - 1))[trim:end])
    if trim > FEW_EXTREMES:
        kept = rows.sort(0).values[trim:end]
    else:
        kept = _without_extremes(rows if overwrite else rows.clone(), trim)
    return kept.mean(0, dtype=torch.float64).float()


def median(rows: Tensor) -> Tensor:
    """Return each column's middle value, or the mean of the middle two."""
    return trimmed_mean(rows, (len(rows) - 1) // 2)


def mean_around_median(rows: Tensor, without: int) -> Tensor:
    """Average each column without the values that are farthest from its median.

    The kept values form a window in sorted order. It slides up while its lowest value is farther
    from the median than the next value above it.
    """
    count = len(rows)
    kept = count - without
    on_host = devices.is_on_host(rows)
    ordered = torch.stack(_compared(rows, comparators(count))) if on_host else rows.sort(0).values
    middle = (ordered[(count - 1) // 2].double() + ordered[count // 2]) / 2
    start = (ordered[kept:] - middle < middle - ordered[:without]).sum(0, keepdim=True)
    window = ordered.gather(0, start + torch.arange(kept, device=rows.device)[:, None])
    return _mean(window.unbind()) if on_host else window.mean(0, dtype=torch.float64).float()


def _mean(rows: Sequence[Tensor]) -> Tensor:
    """Add the rows in order. The order of `Tensor.sum` depends on a column's position."""
    if len(rows) == 1:
        return rows[0]
    total = rows[0].double()
    for row in rows[1:]:
        total += row.double()
    return total.div_(len(rows)).float()


def _compared(rows: Tensor, pairs: Sequence[tuple[int, int]]) -> list[Tensor]:
    result = [*rows.numpy()]  # whose comparisons are a third faster
    for i, j in pairs:
        low, high = result[i], result[j]
        result[i], result[j] = np.minimum(low, high), np.maximum(low, high)
    return [*map(torch.from_numpy, result)]


def _without_extremes(rows: Tensor, trim: int) -> Tensor:
    """Subtracting the extremes from a sum instead would fail for a huge one."""
    for find in (torch.argmin, torch.argmax) * trim:  # the first row takes the extreme's place
        rows = rows.scatter_(0, find(rows, 0, keepdim=True), rows[:1].clone())[1:]
    return rows


@cache
def comparators(k: int) -> list[tuple[int, int]]:
    """Batcher's odd-even merge sort as pairs (i, j), i < j: each puts the smaller value at i.

    Knuth, The Art of Computer Programming 3, algorithm 5.2.2M; sorts any k rows.
    """
    pairs = []
    top = 1 << max(0, math.ceil(math.log2(max(k, 1))) - 1)
    p = top
    while p > 0:
        q, r, d = top, 0, p
        while d > 0:
            pairs += [(i, i + d) for i in range(k - d) if i & p == r]
            d, q, r = q - p, q // 2, p
        p //= 2
    return pairs


@cache
def selection(k: int, first: int, last: int) -> list[tuple[int, int]]:
    """Return the comparators that move ranks first..last to those rows, in any order."""
    wanted = set(range(first, last + 1))
    needed, used = set(wanted), set[int]()
    steps = []
    for i, j in reversed(comparators(k)):
        only_order = i in wanted and j in wanted and not {i, j} & used
        if (i in needed or j in needed) and not only_order:
            steps.append((i, j))
            needed |= {i, j}
            used |= {i, j}
    return steps[::-1]
