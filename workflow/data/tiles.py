"""Replace the writer's boxes with a regular tiling of space (`source.tiles`).

Tiles are described from metadata alone, so all actors agree on them. The reader finds their
particles and cells when they are read.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from functools import lru_cache

from workflow.data.abilities.source_abilities import member_of
from workflow.data.arrays.ranges import Draw
from workflow.data.protocols import Arrival
from workflow.data.types import Box, Domain, Dropped, Frame
from workflow.errors import DataError

Tiles = Mapping[str, int]  # position axis -> number of tiles
WHOLE: Tiles = {"x": 1}
Cells = tuple[slice, ...]  # along each axis of an array
SLAB_CELLS = 2**21


class TilesError(DataError):
    """The data cannot be divided as `source.tiles` asks."""


def make_tiles(domain: Domain | None, tiles: Tiles) -> tuple[Box, ...]:
    """Return the tiles as boxes. The index varies fastest along the alphabetically first axis."""
    return _tiles_of(domain, tuple(tiles.items()))


def make_slabs(domain: Domain) -> tuple[Box, ...]:
    """Return tiles across the slowest axis, in which one process can read a grid of any size."""
    count = min(math.ceil(math.prod(domain.shape) / SLAB_CELLS), domain.shape[-1])
    return make_tiles(
        domain, WHOLE if count == 1 or "r" in domain.axes else {domain.axes[-1]: count}
    )


def cells_of_tiles(grid: Sequence[int]) -> list[Cells]:
    """Divide the grid of an array into compact tiles that are about as large as a slab."""
    counts = [1] * len(grid)
    while math.prod(grid) > SLAB_CELLS * math.prod(counts):
        counts[max(range(len(grid)), key=lambda i: grid[i] / counts[i])] += 1
    spans = (
        [slice(length * i // count, length * (i + 1) // count) for i in range(count)]
        for length, count in zip(grid, counts, strict=True)
    )
    return [*itertools.product(*spans)]


@lru_cache(4)
def _tiles_of(domain: Domain | None, counts: tuple[tuple[str, int], ...]) -> tuple[Box, ...]:
    tiles = dict(counts)
    edges = {a: domain.edges(a, tiles.get(a, 1)) for a in domain.axes} if domain else {}
    boxes = []
    for index in range(math.prod(tiles.values())):
        place = dict.fromkeys(edges, 0)
        rest = index
        for axis in sorted(tiles):
            rest, place[axis] = divmod(rest, tiles[axis])
        boxes.append(
            Box(
                index=index,
                offset=tuple(at[place[a]] for a, at in edges.items()),
                extent=tuple(at[place[a] + 1] - at[place[a]] for a, at in edges.items()),
                domain=domain,
                tile=tuple((axis, place[axis], tiles[axis]) for axis in sorted(tiles)),
            )
        )
    return tuple(boxes)


class TiledArrival:
    """An `Arrival` whose boxes are tiles. `source` has the writer's boxes."""

    def __init__(self, source: Arrival, tiles: Tiles) -> None:
        self.source = source
        self.iteration = source.iteration
        self.time_s = source.time_s
        self.dt_s = source.dt_s
        self.member = member_of(source)
        self.boxes = make_tiles(source.boxes[0].domain, tiles)

    def offers(self) -> tuple[str, ...]:
        return self.source.offers()

    def size(self) -> int:
        return self.source.size()

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        return self.source.read(boxes, records, draw)

    def release(self) -> None:
        self.source.release()


def tiled(arrival: Arrival, tiles: Tiles | None) -> Arrival:
    """Apply a tiling, if there is one."""
    return TiledArrival(arrival, tiles) if tiles else arrival
