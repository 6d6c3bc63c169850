"""List the ways in which the cells of a grid may count in a conserved integral."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.scoring.domain import MOST_END_CELLS, CellSizes

DIGITS = 7
DECLARED = "the cells count with these sizes along each axis"
AT_WALLS = {  # the sizes of the outermost cells of an axis that is not periodic
    "the outermost points lie on the walls, and count half": (0.5,),
    "the outermost cells are ghost cells": (0.0,),
    "the two outermost layers are ghost cells": (0.0, 0.0),
    "the three outermost layers are ghost cells": (0.0, 0.0, 0.0),
}


class Weighting(NamedTuple):
    """A value of `Supervised.cell_sizes`, and what it means."""

    sizes: CellSizes = ()
    meaning: str = ""


def weightings(
    grid: Sequence[int], periodic: Sequence[bool], declared: Array | None
) -> list[Weighting]:
    """Return those besides equal cells, the likeliest first.

    Args:
        grid: The distinct cells along each axis.
        periodic: Whether each axis is.
        declared: The areas or volumes that the data gives for the stored cells, if any.
    """
    found = []
    if declared is not None and (sizes := _by_axis(declared, grid)):
        found.append(Weighting(sizes, DECLARED))
    has_walls = [
        not wraps and n > 4 * MOST_END_CELLS for n, wraps in zip(grid, periodic, strict=True)
    ]
    for meaning, ends in AT_WALLS.items() if any(has_walls) else ():
        found.append(Weighting(tuple(ends if walls else None for walls in has_walls), meaning))
    return found


def _by_axis(declared: Array, grid: Sequence[int]) -> CellSizes:
    """Return the factors of sizes that are a product of one vector for each axis, or else ()."""
    sizes = np.asarray(declared[tuple(map(slice, grid))], np.float64)
    if not (np.isfinite(sizes).all() and sizes.any()):
        return ()
    peak = np.unravel_index(sizes.argmax(), sizes.shape)
    sizes = sizes / sizes[peak]
    lines = [sizes[(*peak[:axis], slice(None), *peak[axis + 1 :])] for axis in range(sizes.ndim)]
    is_product = np.allclose(functools.reduce(np.multiply.outer, lines), sizes, atol=1e-5)
    varying = [None if np.allclose(line, 1) else line for line in lines]
    if not is_product or any(line is not None and len(line) <= MOST_END_CELLS for line in varying):
        return ()
    listed = (None if line is None else tuple(line.round(DIGITS).tolist()) for line in varying)
    return tuple(listed) if any(line is not None for line in varying) else ()
