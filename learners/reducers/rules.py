"""Coordinate-wise rules that aggregate gradients (k, d) into one update (d,).

The rules are pure and deterministic, with float32 input and output. They process cache-sized blocks
of columns, in compiled loops except for small means. NaNs propagate to the update; the reducer is
responsible for rejecting such gradients. `kappa` is defined in learners/reducers/bounds.py.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import ClassVar

import numpy as np

from workflow.errors import ConfigError, DataError
from workflow.types import Array

BLOCK = 16384  # columns
ROOM = 2**15  # gradient values summed per block
NEGLIGIBLE = 1000  # most gradients count as zero in a value where the update is so much larger
MANY = 2_000_000  # total values from which loading the compiled mean pays off


@dataclass(frozen=True)
class Mean:
    """The mean, summed in order in float64. It tolerates no Byzantine workers."""

    by_column: ClassVar[bool] = True
    of_sums: ClassVar[bool] = True  # several reducers can share the work

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=0, rule=self)
        if gradients.size < MANY:
            return mean_of_rows(gradients)
        return weighted_sum(gradients, np.ones(len(gradients)), over=len(gradients))

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        return math.inf if max_byzantine else 0.0


@dataclass(frozen=True)
class Median:
    """The coordinate-wise median; for an even count, the mean of the middle two values."""

    by_column: ClassVar[bool] = True

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=0, rule=self)
        k = len(gradients)
        return _mean_of_sorted(gradients, first=(k - 1) // 2, last=k // 2)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        return 4 * (1 + byzantine_ratio(gradients, max_byzantine)) ** 2


@dataclass(frozen=True, kw_only=True)
class TrimmedMean:
    """The coordinate-wise mean without the `trim` lowest and `trim` highest values.

    See Yin et al. 2018, arXiv 1803.01498. Raises DataError unless k > 2 x trim.

    Attributes:
        trim: Values dropped at each end, which is the number of Byzantine workers tolerated.
    """

    by_column: ClassVar[bool] = True
    trim: int

    def __post_init__(self) -> None:
        if self.trim < 0:
            raise ConfigError(f"TrimmedMean.trim must be 0 or more, got {self.trim}.")

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=2 * self.trim, rule=self)
        return _mean_of_sorted(gradients, first=self.trim, last=len(gradients) - 1 - self.trim)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        if max_byzantine > self.trim:
            return math.inf
        b = byzantine_ratio(gradients, self.trim)
        return 6 * b * (1 + b)


class Tolerant:
    max_byzantine: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.max_byzantine, self)


@dataclass(frozen=True, kw_only=True)
class MeanAroundMedian(Tolerant):
    """The coordinate-wise mean without the `max_byzantine` values farthest from the median.

    See Xie et al. 2018, arXiv 1802.10116. Raises DataError unless k > 2 x `max_byzantine`.

    Attributes:
        max_byzantine: Byzantine workers tolerated, f.
    """

    by_column: ClassVar[bool] = True
    max_byzantine: int

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=2 * self.max_byzantine, rule=self)
        return mean_around_median(gradients, without=self.max_byzantine)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        if max_byzantine > self.max_byzantine:
            return math.inf
        median = 4 * (1 + byzantine_ratio(gradients, self.max_byzantine)) ** 2
        return 4 * self.max_byzantine / (gradients - self.max_byzantine) * (1 + median)


def protect_statistics(
    rule: object, gradients: Array, update: Array, *, buffers: int | None
) -> None:
    """Replace, in place, the values of a rule's `update` (d,) that could ruin a model's buffers.

    A rule that compares whole gradients bounds only the norm of its error. That can dwarf a
    batch-norm statistic, or the zero gradient of a bias before the normalisation, which Adam then
    moves faster than the statistics follow. Such values get the median of the gradients (k, d).

    Args:
        rule: The rule. Coordinate-wise ones need no correction.
        gradients: Its input.
        update: Its result.
        buffers: How many of the last values are changes of buffers; None if the model has none.
    """
    if buffers is None or getattr(rule, "by_column", False):
        return
    exposed = np.abs(update) > NEGLIGIBLE * Median()(np.abs(gradients))
    exposed[len(update) - buffers :] = True
    if exposed.any():
        update[exposed] = Median()(gradients[:, exposed])


def byzantine_ratio(gradients: int, max_byzantine: int) -> float:
    """Return f / (k - 2f) for f Byzantine gradients out of k, or inf if 2f >= k."""
    return (
        max_byzantine / (gradients - 2 * max_byzantine)
        if gradients > 2 * max_byzantine
        else math.inf
    )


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
def selection(k: int, first: int, last: int) -> Array:
    """Return the comparators (n, 2) that move ranks first..last to those rows, in any order."""
    wanted = set(range(first, last + 1))
    needed, used = set(wanted), set[int]()
    steps = []
    for i, j in reversed(comparators(k)):
        only_order = i in wanted and j in wanted and not {i, j} & used
        if (i in needed or j in needed) and not only_order:
            steps.append((i, j))
            needed |= {i, j}
            used |= {i, j}
    return np.array(steps[::-1], np.int64).reshape(-1, 2)


def _mean_of_sorted(gradients: Array, *, first: int, last: int) -> Array:
    """Mean of the sorted rows first..last of each column, added in float64."""
    from learners.reducers import sorting  # imported lazily: the mean does not need numba

    given, update = _prepare_buffers(gradients)
    sorting.put_mean_of_sorted(given, selection(len(given), first, last), first, last, update)
    return update


def mean_around_median(gradients: Array, *, without: int) -> Array:
    """Average each column, omitting the `without` values farthest from its median."""
    from learners.reducers import sorting

    given, update = _prepare_buffers(gradients)
    steps = np.array(comparators(len(given)), np.int64).reshape(-1, 2)
    sorting.put_mean_around_median(given, steps, without, update)
    return update


def _prepare_buffers(gradients: Array) -> tuple[Array, Array]:
    """Return the gradients as contiguous float32, and an output buffer."""
    return np.ascontiguousarray(gradients, np.float32), np.empty(gradients.shape[1], np.float32)


def row_addresses(rows: Array | Sequence[Array]) -> Array:
    """Return the memory address of each row, for compiled loops that read them unchecked.

    Raises:
        ValueError: The rows are not contiguous float32 arrays of equal length.
    """
    kinds = {(row.shape, row.dtype, row.flags.c_contiguous) for row in rows}
    if kinds != {((rows[0].size,), np.dtype(np.float32), True)}:
        raise ValueError(f"Rows must be contiguous float32 arrays of equal length, got {kinds}")
    return np.array([row.ctypes.data for row in rows], np.uintp)


def mean_of_rows(rows: Array | Sequence[Array]) -> Array:
    """Mean over rows, added from the first to the last in float64."""
    size = len(rows[0])
    update = np.empty(size, dtype=np.float32)
    total, more = np.empty((2, min(ROOM, size)))
    for begin in range(0, size, len(total)):
        block = slice(begin, begin + len(total))
        here, next_one = total[: size - begin], more[: size - begin]
        here[:] = 0.0
        for row in rows:
            next_one[:] = row[block]  # casting to float64 is slower inside the addition
            here += next_one
        here /= len(rows)
        update[block] = here
    return update


def weighted_sum(gradients: Array, weights: Array, *, over: float = 1.0) -> Array:
    """Sum gradients (k, d) with weights (k,) in float64 and divide by `over`, giving (d,)."""
    from learners.reducers import kernels  # imported lazily: numba is slow to load

    given, update = _prepare_buffers(gradients)
    weights = np.broadcast_to(np.asarray(weights, np.float64), len(given)).copy()
    used = weights != 0
    kernels.put_sum(row_addresses(given)[used], weights[used], over, update)
    return update


def check_byzantine_count(max_byzantine: int, rule: object) -> None:
    """Raise ConfigError if the number of Byzantine workers is negative."""
    if max_byzantine < 0:
        raise ConfigError(
            f"{type(rule).__name__}.max_byzantine must be 0 or more, got {max_byzantine}."
        )


def check_gradient_count(gradients: Array, *, more_than: int, rule: object) -> None:
    """Raise DataError unless `gradients` is 2D and has more than `more_than` rows."""
    if gradients.ndim != 2 or len(gradients) <= more_than:
        raise DataError(
            f"{rule} needs more than {more_than} gradients in an array of shape (gradients, "
            f"values), got {gradients.shape}. Use more learners, or a rule that needs fewer."
        )
