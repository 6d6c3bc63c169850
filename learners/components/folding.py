"""Fold blocks of cells into channels, which gives a network a coarser grid and loses no value.

Blocks begin at the first cell of an axis and end at its last, as they do in a training patch at a
wall. An axis that is no multiple of the block therefore needs one set of blocks for each half.
Both halves are extended past the middle by the network's reach, and each gives only its own cells.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from learners.components.stencils import cells_at


def in_blocks(
    function: Callable[[Tensor], Tensor],
    fields: Tensor,
    *,
    fold: int,
    reach: int,
    periodic: Sequence[bool],
) -> Tensor:
    """Apply a function of blocks to fields (batch, channels, *grid).

    Args:
        function: Maps (batch, channels x cells of a block, *blocks) to the same layout.
        fields: On a grid of any size.
        fold: The cells of a block along each axis.
        reach: Of the function, in blocks.
        periodic: Whether it wraps around each axis.
    """
    if fold == 1:
        return function(fields)
    restoring = {}
    for axis, wraps in enumerate(periodic, 2):
        length: Any = fields.shape[axis]
        is_multiple = isinstance(length, int) and length % fold == 0  # a graph decides as it runs
        if not is_multiple:
            cells, restoring[axis] = _two_halves(length, fold, reach, wraps, fields.device)
            fields = fields.index_select(axis, cells)
    output = _unfolded(function(_folded(fields, fold)), fold)
    for axis, cells in restoring.items():
        output = output.index_select(axis, cells)
    return output


def first_half(length: int, size: int) -> int:
    """Return the cells of an axis whose blocks begin at its first cell."""
    return length // (2 * size) * size


def _two_halves(
    length: Any, size: int, reach: int, wraps: bool, device: torch.device
) -> tuple[Tensor, Tensor]:
    """Return the cells of the extended axis, and the place in it of each original cell."""
    is_uneven = (length % size + size - 1) // size  # 0 or 1, without a branch
    count = (length // size + (2 * reach + 1) * is_uneven) * size
    places, cells = (torch.arange(n, device=device) for n in (count, length))
    middle, added = (places.new_full((), n) for n in (first_half(length, size), count - length))
    sources = places - added * (places >= middle + reach * size)
    return cells_at(sources, length, wraps=wraps), cells + added * (cells >= middle)


def _folded(fields: Tensor, fold: int) -> Tensor:
    sizes = [n for length in fields.shape[2:] for n in (length // fold, fold)]
    end = 2 + len(sizes)
    blocks = fields.reshape(fields.shape[0], fields.shape[1], *sizes)
    return blocks.permute(0, 1, *range(3, end, 2), *range(2, end, 2)).flatten(1, fields.ndim - 1)


def _unfolded(blocks: Tensor, fold: int) -> Tensor:
    axes = blocks.ndim - 2
    order = (n for axis in range(2, 2 + axes) for n in (axis + axes, axis))
    fields = torch.unflatten(blocks, 1, (-1, *[fold] * axes)).permute(0, 1, *order)
    grid = (length * fold for length in blocks.shape[2:])
    return fields.reshape(fields.shape[0], fields.shape[1], *grid)
