"""Rules that turn offers (k, d) into one update (d,), each coordinate by itself.

Pure, deterministic, float32 in and out. They work through the offers in blocks of columns that stay
in the processor's cache, all but the mean in compiled loops. A NaN in an offer is a NaN in the
update, never hidden; the reducer sets such offers aside before. What `kappa` means:
learners/reducers/bounds.py.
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
ROOM = 2**15  # values of an offer that are added up at once
MANY = 2_000_000  # values in all, from which on it is worth while to load compiled loops for a mean


@dataclass(frozen=True)
class Mean:
    """The mean over offers, summed in their order in float64. One liar can make it anything."""

    by_column: ClassVar[bool] = True
    of_sums: ClassVar[bool] = True  # several reducers can share the work

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=0, rule=self)
        if offers.size < MANY:
            return mean_of_rows(offers)
        return weighted_sum(offers, np.ones(len(offers)), over=len(offers))

    def kappa(self, offers: int, liars: int) -> float:
        return math.inf if liars else 0.0


@dataclass(frozen=True)
class Median:
    """The median of each coordinate (of an even number of offers the mean of the middle two)."""

    by_column: ClassVar[bool] = True

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=0, rule=self)
        k = len(offers)
        return _mean_of_sorted(offers, first=(k - 1) // 2, last=k // 2)

    def kappa(self, offers: int, liars: int) -> float:
        return 4 * (1 + byzantine_ratio(offers, liars)) ** 2


@dataclass(frozen=True, kw_only=True)
class TrimmedMean:
    """The mean of each coordinate without its `trim` lowest and `trim` highest offers.

    (Yin et al. 2018, arXiv 1803.01498.) Needs more than 2 x trim offers, DataError otherwise.
    """

    by_column: ClassVar[bool] = True
    trim: int

    def __post_init__(self) -> None:
        if self.trim < 0:
            raise ConfigError(f"TrimmedMean: wanted trim of 0 or more, got {self.trim}.")

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=2 * self.trim, rule=self)
        return _mean_of_sorted(offers, first=self.trim, last=len(offers) - 1 - self.trim)

    def kappa(self, offers: int, liars: int) -> float:
        if liars > self.trim:
            return math.inf
        b = byzantine_ratio(offers, self.trim)
        return 6 * b * (1 + b)


@dataclass(frozen=True, kw_only=True)
class MeanAroundMedian:
    """The mean of each coordinate over the offers closest to its median, all but `liars` of them.

    (Xie et al. 2018, arXiv 1802.10116, "mean around median".) Needs more than 2 x liars offers.
    """

    by_column: ClassVar[bool] = True
    liars: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.liars, self)

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=2 * self.liars, rule=self)
        return mean_around_median(offers, without=self.liars)

    def kappa(self, offers: int, liars: int) -> float:
        if liars > self.liars:
            return math.inf
        median = 4 * (1 + byzantine_ratio(offers, self.liars)) ** 2
        return 4 * self.liars / (offers - self.liars) * (1 + median)


def byzantine_ratio(offers: int, liars: int) -> float:
    """Liars over what honest offers they are short of; infinite when they are half or more."""
    return liars / (offers - 2 * liars) if offers > 2 * liars else math.inf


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
    """The pairs of the merge sort that it takes to have the sorted rows first..last there, in any
    order: (n, 2).
    """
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


def _mean_of_sorted(offers: Array, *, first: int, last: int) -> Array:
    """Mean of the sorted rows first..last of each column, added in float64."""
    from learners.reducers import sorting  # numba, which processes with the mean do without

    given, update = _prepare_buffers(offers)
    sorting.put_mean_of_sorted(given, selection(len(given), first, last), first, last, update)
    return update


def mean_around_median(offers: Array, *, without: int) -> Array:
    """Mean of each column but for the so many values that are farthest from its median."""
    from learners.reducers import sorting

    given, update = _prepare_buffers(offers)
    steps = np.array(comparators(len(given)), np.int64).reshape(-1, 2)
    sorting.put_mean_around_median(given, steps, without, update)
    return update


def _prepare_buffers(offers: Array) -> tuple[Array, Array]:
    """The offers as compiled code wants them, and room for the update."""
    return np.ascontiguousarray(offers, np.float32), np.empty(offers.shape[1], np.float32)


def row_addresses(rows: Array | Sequence[Array]) -> Array:
    """Where the values of each row begin, for compiled loops, which read them as they are.

    ValueError unless all are contiguous float32 of one length.
    """
    kinds = {(row.shape, row.dtype, row.flags.c_contiguous) for row in rows}
    if kinds != {((rows[0].size,), np.dtype(np.float32), True)}:
        raise ValueError(f"wanted rows of one length, contiguous float32, got {kinds}")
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
            next_one[:] = row[block]  # as float64, which takes longer within the sum
            here += next_one
        here /= len(rows)
        update[block] = here
    return update


def weighted_sum(offers: Array, weights: Array, *, over: float = 1.0) -> Array:
    """Sum (d,) of offers (k, d) times weights (k,), over a number; added in float64."""
    from learners.reducers import kernels  # numba, which takes its time when it is first used

    given, update = _prepare_buffers(offers)
    weights = np.broadcast_to(np.asarray(weights, np.float64), len(given)).copy()
    kernels.put_sum(row_addresses(given), weights, over, update)
    return update


def check_byzantine_count(liars: int, rule: object) -> None:
    """ConfigError for a negative number of liars."""
    if liars < 0:
        raise ConfigError(f"{type(rule).__name__}: wanted liars of 0 or more, got {liars}.")


def check_gradient_count(offers: Array, *, more_than: int, rule: object) -> None:
    """DataError unless these are more offers than so many."""
    if offers.ndim != 2 or len(offers) <= more_than:
        raise DataError(
            f"{rule}: wanted more than {more_than} offers as (offers, values), got "
            f"{offers.shape}. Use more learners, or a rule that needs fewer."
        )
