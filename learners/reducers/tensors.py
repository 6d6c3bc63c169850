"""Gradients as the rows of a float32 tensor (k, d), on a CPU or a GPU.

A CPU takes them in blocks of columns that fit into its cache. A GPU takes them whole, in as few
kernels as possible.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from learners.runtime.environment import torch_threads
from workflow.types import Array

Rows = Tensor | Sequence[Tensor]  # a matrix (k, d), or its rows in separate memory

COLUMNS = 2**15  # of a block
FEW_ROWS = 10  # up to which a CPU multiplies row by row
PIECES = 64  # of a GPU's product of up to so many rows, which would occupy few cores if whole


def is_on_host(values: Tensor) -> bool:
    """Choose between equivalent operations. Tests replace it to run those of a GPU."""
    return values.is_cpu


def from_array(values: Array) -> Tensor:
    """Return a contiguous float32 tensor, which shares the array's memory if possible."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given NumPy array is not writable")
        return torch.from_numpy(np.ascontiguousarray(values, np.float32))


def column_blocks(rows: Rows, *, whole: bool = False) -> Iterator[tuple[slice, Tensor]]:
    """Yield ranges of columns, each with its matrix."""
    size = len(rows[0])
    in_blocks = is_on_host(rows[0]) and not whole
    width = COLUMNS if in_blocks else max(1, size)
    for first in range(0, size, width):
        columns = slice(first, min(size, first + width))
        if isinstance(rows, Tensor):
            yield columns, rows[:, columns]
        else:
            yield columns, torch.stack([row[columns] for row in rows])


def by_blocks(function: Callable[[Tensor], Tensor], gradients: Array, *, whole: bool) -> Array:
    """Apply a function from matrices to vectors to an array, with the thread count of a run."""
    rows = from_array(gradients)
    update = torch.empty(rows.shape[1], dtype=torch.float32)
    with torch_threads(1):
        for columns, block in column_blocks(rows, whole=whole):
            update[columns] = function(block)
    return update.numpy()


def inner_products(rows: Rows, dtype: torch.dtype = torch.float64) -> Tensor:
    """Return a float64 matrix (k, k) whose lower triangle has the products of the rows.

    In float64 they cannot overflow. A row that is not finite affects only its own products.
    """
    count = len(rows)
    total = rows[0].new_zeros((count, count), dtype=torch.float64)
    for _, block in column_blocks(rows):
        total += _products(block, dtype)
    return total


def _products(block: Tensor, dtype: torch.dtype) -> Tensor:
    count, width = block.shape
    if not is_on_host(block):
        pieces = math.gcd(width, PIECES) if count <= PIECES else 1
        batch = block.unflatten(1, (pieces, -1)).transpose(0, 1).to(dtype)  # type: ignore[no-untyped-call]
        return torch.bmm(batch, batch.mT).sum(0)
    block = block.to(dtype)
    if count > FEW_ROWS:
        return block @ block.T
    lower = block.new_zeros(count, count)  # MKL takes twice as long for the whole product
    for i, row in enumerate(block):
        torch.mv(block[: i + 1], row, out=lower[i, : i + 1])
    return lower
