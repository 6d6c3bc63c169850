"""Cut cells out of arrays. A stored array can be cut later, where its values are needed."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.arrays import stored
from workflow.data.arrays.stored import Array, Piece, StoredArray

Index = Sequence[Any]  # for the last axes: slices, or the arrays of `np.ix_`


@dataclass(frozen=True, eq=False)
class CutSource:
    """The `Source` of a piece that is some cells of another, which holds whole channels.

    Attributes:
        id: Of the piece that it holds.
        whole: The other piece.
        grid: The last axes of that.
        where: The cells.
    """

    id: str
    whole: Piece
    grid: tuple[int, ...]
    where: Index

    @property
    def spills(self) -> bool:
        return self.whole.source.spills

    @property
    def shard(self) -> int | None:
        return self.whole.source.shard

    def exists(self) -> bool:
        return self.whole.source.exists()

    def cut[Values: Any](self, whole: Values) -> Values:
        """Return the cells, given the values of the other piece as an array or a tensor."""
        cells: Values = whole.reshape(-1, *self.grid)[..., *self.where]
        return cells

    @staticmethod
    def fetch(sources: Sequence[CutSource]) -> list[Mapping[str, Array]]:
        values = stored.fetch(source.whole for source in sources)
        return [{one.id: one.cut(values[one.whole.id])} for one in sources]


def deferred_cells(array: Array | StoredArray, where: Index) -> Array:
    """Index the last axes of an array. A stored one stays stored, and keeps its frames alive."""
    if not isinstance(array, StoredArray):
        return array[..., *where]
    grid = array.shape[-len(where) :]
    size = np.broadcast_to(False, grid)[*where].shape
    pieces = []
    for whole in array.pieces:
        source = CutSource(os.urandom(stored.ID_DIGITS // 2).hex(), whole, grid, where)
        piece = Piece(source.id, (math.prod(whole.shape) // math.prod(grid), *size), source)
        if whole.non_finite:
            values = stored.fetch([piece])[piece.id]
            piece = piece._replace(non_finite=stored.count_non_finite(values))
        pieces.append(piece)
    return StoredArray((*pieces,), (*array.shape[: -len(where)], *size), array.dtype).as_array()


def cells_of(array: Array | StoredArray, where: Index) -> Array:
    """Index the last axes of an array. Of a stored one, only these cells are copied."""
    if not isinstance(array, StoredArray):
        return array[..., *where]
    return np.array(deferred_cells(array, where), array.dtype)
