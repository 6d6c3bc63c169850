"""Try a model of patches on the grid for which it is trained."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.patches import RIM
from workflow.data.arrays import locality
from workflow.data.arrays.stored import fetched
from workflow.data.types import Array
from workflow.data.windows.steps import single_step

MOST_CELLS = 2**19  # that a check predicts
STRIDE = 32  # a grid is cut by multiples of it, so that a network's coarser grids fit as before


def trial_step(
    arrays: Mapping[str, Array], history: int
) -> tuple[dict[str, Array], tuple[int, ...]]:
    """Return one model step of a sample and its grid. A very large one is cut to a corner."""
    step = dict(fetched(single_step(without_context(arrays), history)))
    whole = max((array.shape[1:] for array in step.values()), key=math.prod)
    fields = {name: array for name, array in step.items() if array.ndim == 1 + len(whole)}
    grid = [*whole]
    while math.prod(grid) > MOST_CELLS and max(grid) > STRIDE:
        grid[grid.index(max(grid))] -= STRIDE
    coarsest = locality.coarsest_grid([array.shape[1:] for array in fields.values()])
    if grid == [*whole] or coarsest is None:
        return step, whole
    for name, array in fields.items():
        sizes = zip(array.shape[1:], grid, whole, strict=True)
        corner: Any = (..., *(slice(own * cut // full) for own, cut, full in sizes))
        step[name] = array[corner]
    return step | {RIM: np.zeros(2 * len(grid))}, tuple(grid)  # as it is not the whole domain
