"""Choose the tiles in which a large grid is read, and how many of them each output gives."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from workflow.data.tiles import WHOLE

PART_CELLS = 2**19
READERS, PARTS_PER_READER = 2, 2
ALONG_X = 2  # times as long as along the other axes, because a row is sent in one piece


class Parts(NamedTuple):
    """The settings of `source.tiles`, `transforms.count` and `transforms.boxes_per_actor`.

    Attributes:
        cells: Of one tile.
    """

    tiles: Mapping[str, int]
    cells: int
    readers: int = 1
    per_reader: int | None = None

    @property
    def per_output(self) -> int:
        """The tiles that are read of each output."""
        return self.readers * (self.per_reader or 1)

    @property
    def share(self) -> float:
        """Of each output, that is read."""
        return min(1.0, self.per_output / math.prod(self.tiles.values()))


def choose_parts(grid: Sequence[int], patch: Sequence[int], axes: Sequence[str]) -> Parts:
    """Return tiles that are at least as large as a patch. `axes` are the `Box.axes`."""
    whole = math.prod(grid)
    if whole <= READERS * PARTS_PER_READER * PART_CELLS or len(axes) != len(grid):
        return Parts(WHOLE, whole)
    counts = [1] * len(grid)
    while whole > PART_CELLS * math.prod(counts):
        sides = {i: n / counts[i] for i, n in enumerate(grid) if n // (counts[i] + 1) >= patch[i]}
        if not sides:
            break
        counts[max(sides, key=lambda i: sides[i] / (ALONG_X if i == len(grid) - 1 else 1))] += 1
    tiles = dict(zip(axes, counts[::-1], strict=True))
    return Parts(tiles, math.ceil(whole / math.prod(counts)), READERS, PARTS_PER_READER)
