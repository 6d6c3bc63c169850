"""Gradients as the rows of a float32 tensor (k, d), on a CPU or a GPU.

A CPU takes them in blocks of columns that fit into its cache. A GPU takes far larger blocks, in
as few kernels as possible.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from learners.runtime import devices
from learners.runtime.environment import torch_threads
from workflow.data.types import Array

Rows = Tensor | Sequence[Tensor]  # a matrix (k, d), or its rows in separate memory

COLUMNS = 2**15  # of a CPU's block
GPU_VALUES = 2**27  # in a GPU's block, each of which takes up to 17 temporary bytes
FEW_ROWS = 10  # up to which a CPU multiplies row by row
MANY_ROWS = 128  # above which the multiplications take longer than reading the rows
PIECES = 64  # of a GPU's product of fewer rows
TILE = 32  # rows that its kernels take at once


def from_array(values: Array) -> Tensor:
    """Return a contiguous float32 tensor, which shares the array's memory if possible."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given NumPy array is not writable")
        return torch.from_numpy(np.ascontiguousarray(values, np.float32))


def column_blocks(rows: Rows, *, whole: bool = False) -> Iterator[tuple[slice, Tensor]]:
    """Yield ranges of columns, each with its matrix."""
    size = len(rows[0])
    width = COLUMNS if devices.is_on_host(rows[0]) else GPU_VALUES // len(rows) // PIECES * PIECES
    if whole:
        width = max(1, size)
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
    products = _products_on_host if devices.is_on_host(total) else _products_on_gpu
    if count > MANY_ROWS:
        products = _products_of_many
    for _, block in column_blocks(rows):
        total += products(block, dtype)
    return total


def _products_on_host(block: Tensor, dtype: torch.dtype) -> Tensor:
    count = len(block)
    block = block.to(dtype)
    if count > FEW_ROWS:
        return block @ block.T
    lower = block.new_zeros(count, count)  # MKL takes twice as long for the whole product
    for i, row in enumerate(block):
        torch.mv(block[: i + 1], row, out=lower[i, : i + 1])
    return lower


def _products_of_many(block: Tensor, dtype: torch.dtype) -> Tensor:
    """Leave out the upper right quarter."""
    upper, lower = block.to(dtype).chunk(2)
    left = torch.cat([upper @ upper.T, lower @ upper.T])
    right = torch.nn.functional.pad(lower @ lower.T, (0, 0, len(upper), 0))
    return torch.cat([left, right], dim=1)


def _products_on_gpu(block: Tensor, dtype: torch.dtype) -> Tensor:
    """One long product of few rows would occupy few cores, so the columns are cut into pieces.

    Several pieces are stacked to fill a tile of the kernel. Only their own products are kept.
    """
    count, width = block.shape
    stacked = max(1, TILE // count)
    length = width // (PIECES * stacked)
    whole = PIECES * stacked * length
    pieces = block[:, :whole].view(count, PIECES * stacked, length).transpose(0, 1)
    tiles = pieces.new_empty(pieces.shape, dtype=dtype).copy_(pieces)
    tiles = tiles.view(PIECES, stacked * count, length)
    products = torch.bmm(tiles, tiles.mT).sum(0).view(stacked, count, stacked, count)
    rest = block[:, whole:].to(dtype)
    return products.diagonal(dim1=0, dim2=2).sum(-1).addmm_(rest, rest.T)
