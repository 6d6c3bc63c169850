"""Divide a flat gradient into chunks, and apply a rule to one chunk of several gradients."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from torch import Tensor

from learners.reducers.angles import symmetrise
from learners.reducers.gram_rules import works_by_column
from learners.reducers.means import mean_and_gram
from learners.reducers.pairwise import precise_gram
from learners.reducers.reducer import all_finite
from learners.reducers.rules import Mean, protect_statistics
from workflow.averaging.blocks import Block
from workflow.protocols import Rule
from workflow.types import Array

BUCKET = 2**20  # values from which a separate transfer pays off
MAX_BUCKETS = 8
COLUMNS = 2**15  # stacked at a time, so that they stay in the cache


@dataclass(frozen=True)
class Chunk:
    """A range of the flat gradient and the ranks that aggregate it. The first sends the result."""

    first: int
    last: int
    owners: tuple[int, ...]

    def of(self, flat: Tensor) -> Tensor:
        return flat[self.first : self.last]


def bucket_ranges(size: int, parameters: int) -> list[tuple[int, int]]:
    """Split a flat gradient in the order in which the backward pass completes it.

    The values after the first `parameters`, such as changes of buffers, are complete last.
    """
    count = min(MAX_BUCKETS, math.ceil(parameters / BUCKET))
    if count < 2:
        return [(0, size)]
    edges = [parameters * i // count for i in range(count + 1)]
    return [*reversed([*pairwise(edges)]), (parameters, size)]


def split(first: int, last: int, block: Block, count: int) -> list[Chunk]:
    """Divide a range into at most `count` chunks and assign them to the aggregators."""
    ring = 2 * block.aggregators
    starts = [i % len(block.aggregators) for i in range(count)]
    return split_among(first, last, [ring[i : i + block.replicas] for i in starts])


def split_among(first: int, last: int, owners: Sequence[tuple[int, ...]]) -> list[Chunk]:
    """Divide a range evenly, into one chunk for each tuple of ranks. Empty chunks are omitted."""
    count = len(owners)
    edges = [first + (last - first) * i // count for i in range(count + 1)]
    ranges = zip(pairwise(edges), owners, strict=True)
    return [Chunk(begin, end, ranks) for (begin, end), ranks in ranges if begin < end]


class ChunkAggregator:
    """Applies rules to chunks, in reused memory."""

    def __init__(self) -> None:
        self._stacked: Array = np.empty(0, np.float32)

    def __call__(
        self, rule: Rule, rows: Sequence[Tensor], out: Tensor, *, buffers: int | None, measure: bool
    ) -> Array:
        """Write the rule's result to `out`. For `buffers`, see `protect_statistics`.

        Returns:
            The inner products of the rows and the result, or zeros unless they are to be measured.

        Raises:
            ValueError: The rule needs more rows, or a row or its result is unusable.
        """
        if isinstance(rule, Mean):
            end = len(out) - (buffers or 0)  # their changes would hide the size of the gradients
            products: Array = _mean(rows, out, slice(end)) + 0 * _mean(rows, out, slice(end, None))
        else:
            products = self._apply(rule, [r.numpy() for r in rows], out.numpy(), buffers, measure)
        if not np.isfinite(products).all():
            raise ValueError(f"{rule} returned non-finite values")
        return products

    def _apply(
        self, rule: Rule, rows: Sequence[Array], out: Array, buffers: int | None, measure: bool
    ) -> Array:
        from learners.reducers import kernels  # small means do not need numba

        height = len(rows) + 1  # the last row is for the result
        width = COLUMNS if works_by_column(rule) else len(out)
        if len(self._stacked) < height * width:
            self._stacked = np.empty(height * width, np.float32)
        gram = np.zeros((height, height))
        for first in range(0, len(out), width):
            result = out[first : first + width]
            stacked = self._stacked[: height * len(result)].reshape(height, -1)
            for target, row in zip(stacked, rows, strict=False):
                target[:] = row[first : first + width]
            values = rule(stacked[:-1])
            if np.shape(values) != result.shape:
                raise ValueError(f"{rule} returned shape {np.shape(values)}")
            result[:] = values
            if buffers is not None:
                later = len(out) - first - len(result)
                here = min(max(0, buffers - later), len(result))
                protect_statistics(rule, stacked[:-1], result, buffers=here)
            stacked[-1] = result
            if measure:
                kernels.add_products(stacked, gram)
            elif not all_finite(stacked.reshape(-1)):
                raise ValueError(f"{rule} returned non-finite values")
        return symmetrise(gram, [*rows, out]) if measure else gram


def _mean(rows: Sequence[Tensor], out: Tensor, part: slice) -> Array:
    result = out.numpy()[part]
    if not len(result):
        return np.zeros((len(rows) + 1, len(rows) + 1))
    return mean_and_gram([row.numpy()[part] for row in rows], result)[1]


def finite_gram(rows: Sequence[Tensor]) -> Array:
    """Return the inner products (k, k) of the rows, with zeros for those that are not finite."""
    gram = precise_gram([row.numpy() for row in rows])
    return np.where(np.isfinite(gram), gram, 0.0)


def is_finite(values: Tensor) -> bool:
    """Return whether a 1-D tensor has only finite values."""
    return all_finite(values.numpy())
