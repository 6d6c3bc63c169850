"""Find the few cells that would set the scale of a whole field."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from workflow.data.arrays import scratch

Array = NDArray[Any]

MOST = 3  # huge cells in one channel
GAP = 1e3  # between their distance from the median and that of all others
SAMPLED = 251  # cells that give the median
PEERS = 16  # cells within a hundredth of the others' largest distance, which then is a scale
CALM = 1e-6  # the others are at rest below this distance, both in SI units and as a share


class HugeCells(NamedTuple):
    """The mask of the huge cells, and the distances from the median on both sides of the gap."""

    cells: Array
    least: float
    others: float


@np.errstate(invalid="ignore", over="ignore")
def huge_cells(values: Array, gap: float = GAP) -> HugeCells | None:
    """Return those of one channel, if it has any.

    A point source or a narrow peak has none, because the rest of its field is at rest.
    """
    sample = values.flat[:: values.size // SAMPLED | 1]
    sample = sample[np.isfinite(sample)]
    if len(sample) <= 2 * MOST:
        return None
    centre = np.float64(np.sort(sample)[len(sample) // 2])
    distance = scratch.elementwise(lambda own: np.fmax(np.abs(own - centre), 0), values)
    others = float(distance.max())
    cells = None
    while 0 < others < np.inf and _count_above(distance, others / gap) <= MOST:
        cells = scratch.elementwise(np.greater, distance, np.array(others / gap))
        others = float(distance.max(where=~cells, initial=0))
    if cells is None:
        return None
    least = float(distance[cells].min())
    has_peers = _count_above(distance, others / 100) >= min(PEERS, values.size // 2)
    has_scale = has_peers and others > CALM * min(1.0, least)
    return HugeCells(cells, least, others) if has_scale and least > gap * others else None


def _count_above(values: Array, limit: float) -> int:
    return scratch.count(lambda own: own > limit, values)
