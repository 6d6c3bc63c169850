"""Find the tiles in which something happens, without reading them.

Readers sum every `SPACING`-th plane of an output with random signs, tile by tile. The difference
between the sums of two consecutive outputs then shows by how much each tile has changed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from workflow.data.protocols import Arrival
from workflow.data.types import Array, Box, Frame
from workflow.errors import DataError, StreamError

SPACING = 16  # cells between the planes, which cross the slowest axis
CELLS_PER_READ = 2**19
KEPT = 64  # outputs whose sums are remembered; more than can wait for replay


def planes_of(tiles: Sequence[Box], turn: int) -> range:
    """Return the places of the planes. Each turn has others, so a thin layer is found too."""
    domain = tiles[0].domain
    assert domain is not None
    first, length = domain.first[-1], domain.shape[-1]
    return range(first + (SPACING // 2 + 5 * turn) % min(SPACING, length), first + length, SPACING)


def sum_planes(
    arrival: Arrival, planes: Sequence[int], records: Sequence[str]
) -> tuple[Array | None, int]:
    """Return the signed sums (tiles, components) over some planes, if any, and the bytes read."""
    pieces = [
        replace(tile, offset=(*tile.offset[:-1], plane), extent=(*tile.extent[:-1], 1))
        for plane in planes
        for tile in arrival.boxes
        if tile.offset[-1] <= plane < tile.offset[-1] + tile.extent[-1]
    ]
    count = max(1, CELLS_PER_READ // int(np.prod(pieces[0].extent))) if pieces else 1
    sums, read_bytes = None, 0
    for first in range(0, len(pieces), count):
        some = pieces[first : first + count]
        try:
            frames = arrival.read(some, records)
        except StreamError, DataError:  # the reading of the boxes reports it
            return None, read_bytes
        for piece, frame in zip(some, frames, strict=True):
            if isinstance(frame, Frame):
                sums = np.zeros((len(arrival.boxes), len(frame.arrays))) if sums is None else sums
                sums[piece.index] += [_signed_sum(frame.arrays[p]) for p in sorted(frame.arrays)]
                read_bytes += sum(array.nbytes for array in frame.arrays.values())
    return sums, read_bytes


@np.errstate(all="ignore")
def _signed_sum(values: Array) -> float:
    """Fill values would hide the other cells in rounding."""
    signs = np.random.default_rng(0).choice([-1.0, 1.0], values.shape)
    return float(np.sum(signs * values.real, where=abs(values) < 1e30))


class Activity:
    """The sums of the latest outputs that have any, by the outputs' ordinals."""

    def __init__(self, state: Mapping[str, Array] | None = None) -> None:
        self._sums = {int(ordinal): sums for ordinal, sums in (state or {}).items()}

    def forget(self, ordinal: int) -> None:
        """Prepare for an output that is about to be read, perhaps for the second time."""
        self._sums.pop(ordinal, None)
        for old in sorted(self._sums)[:-KEPT]:
            del self._sums[old]

    def add(self, ordinal: int, sums: Array) -> None:
        """Add one reader's share of an output."""
        self._sums[ordinal] = self._sums.get(ordinal, 0) + sums

    @np.errstate(all="ignore")
    def before(self, ordinal: int) -> Array | None:
        """Return each tile's share in the last change before an output, summed over components."""
        earlier, later = self._sums.get(ordinal - 2), self._sums.get(ordinal - 1)
        if earlier is None or later is None or earlier.shape != later.shape:
            return None
        squares = np.square(later - earlier)
        return np.asarray(np.nansum(squares / squares.sum(axis=0), axis=1))

    def state(self) -> dict[str, Array]:
        """Return the argument of the constructor."""
        return {str(ordinal): sums for ordinal, sums in self._sums.items()}
