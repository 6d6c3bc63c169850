"""Divide a flat gradient into chunks, and apply a rule to one chunk of several gradients."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from torch import Tensor

from learners.reducers.means import mean_and_gram
from learners.reducers.reducer import all_finite
from learners.reducers.rules import apply_rule, protected, takes_blocks
from learners.reducers.tensors import Rows, column_blocks
from workflow.averaging.blocks import Block
from workflow.data.protocols import Rule
from workflow.data.types import Array

BUCKET = 2**20  # values from which a separate transfer pays off
MAX_BUCKETS = 8
ALIGNMENT = 64  # values; with it, no result depends on where a vectorised loop ends


@dataclass(frozen=True)
class Chunk:
    """A range of the flat gradient and the ranks that aggregate it. The first sends the result."""

    first: int
    last: int
    owners: tuple[int, ...]
    index: int = 0  # among the chunks of its bucket, including empty ones

    def of(self, flat: Tensor) -> Tensor:
        return flat[self.first : self.last]

    def values_from(self, position: int) -> int:
        """Return how many of its values are at or after a position of the flat gradient."""
        return max(0, self.last - max(self.first, position))


class Stripe(NamedTuple):
    """Chunks with the same index from several buckets, and their rows side by side."""

    chunks: Sequence[Chunk]
    rows: Rows


def bucket_ranges(size: int, parameters: int, chunks: int = 1) -> list[tuple[int, int]]:
    """Split a flat gradient in the order in which the backward pass completes it.

    The values after the first `parameters`, such as changes of buffers, are complete last. All
    other buckets can be divided into so many `chunks` of one size. They get smaller towards the
    end of the pass, which leaves less time to hide their transfer.
    """
    count = min(MAX_BUCKETS, math.ceil(parameters / BUCKET))
    if count < 2:
        return [(0, size)]
    unit = ALIGNMENT * chunks
    edges = [parameters * i**2 // count**2 // unit * unit for i in range(count + 1)]
    return [*reversed([*pairwise(edges)]), (edges[-1], size)]


def split(first: int, last: int, block: Block, count: int) -> list[Chunk]:
    """Divide a range into at most `count` chunks and assign them to the aggregators."""
    ring = 2 * block.aggregators
    starts = [i % len(block.aggregators) for i in range(count)]
    return split_among(first, last, [ring[i : i + block.replicas] for i in starts])


def split_among(first: int, last: int, owners: Sequence[tuple[int, ...]]) -> list[Chunk]:
    """Divide a range evenly, into one chunk for each tuple of ranks. Empty chunks are omitted."""
    count = len(owners)
    edges = [first + (last - first) * i // count for i in range(count + 1)]
    chunks = [Chunk(edges[i], edges[i + 1], ranks, i) for i, ranks in enumerate(owners)]
    return [chunk for chunk in chunks if chunk.first < chunk.last]


def put_update(rule: Rule, rows: Rows, out: Tensor, *, buffers: int | None) -> None:
    """Write a rule's result for the rows to `out`. For `buffers`, see `protect_statistics`.

    Raises:
        ValueError: The rule needs more rows, or has returned another shape.
    """
    for columns, block in column_blocks(rows, whole=not takes_blocks(rule)):
        update = apply_rule(rule, block)
        if buffers is not None:
            later = len(out) - columns.stop
            update = protected(block, update, min(max(0, buffers - later), len(update)))
        out[columns] = update


def put_mean(rows: Sequence[Tensor], out: Tensor, *, buffers: int | None) -> Array:
    """Write the mean to `out`, and return the inner products of the rows and the mean.

    The products omit the last `buffers` values, which would hide the size of the gradients. A
    value that is not finite shows in them all the same.
    """
    end = len(out) - (buffers or 0)
    products: Array = _mean(rows, out, slice(end)) + 0 * _mean(rows, out, slice(end, None))
    return products


def _mean(rows: Sequence[Tensor], out: Tensor, part: slice) -> Array:
    result = out.numpy()[part]
    if not len(result):
        return np.zeros((len(rows) + 1, len(rows) + 1))
    return mean_and_gram([row.numpy()[part] for row in rows], result)[1]


def is_finite(values: Tensor) -> bool:
    """Return whether a 1-D tensor has only finite values."""
    return all_finite(values.numpy()) if values.is_cpu else bool(values.isfinite().all())
