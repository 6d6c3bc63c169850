"""Keep a cell that is huge for the scale of its field out of the loss."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cache

import numpy as np

from workflow.data.arrays.huge_cells import GAP, huge_cells
from workflow.data.arrays.stored import is_stored
from workflow.data.types import Array
from workflow.data.windows.steps import INPUT, TARGET

log = logging.getLogger(__name__)


def with_huge_cells_masked(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Return copies of those normalised fields of a batch that have such cells, with NaN there."""
    masked: dict[str, Array] = {}
    grid_axes = arrays[INPUT].ndim - 2 if INPUT in arrays else 0
    for name in arrays.keys() & {INPUT, TARGET} if grid_axes > 0 else ():
        array = arrays[name]
        if is_stored(array):  # a `FrameCache` has assembled it, and so it has none
            continue
        size = max(np.fmax.reduce(array, axis=None), -np.fmin.reduce(array, axis=None))
        if not size > GAP:
            continue
        for channel in np.ndindex(array.shape[: array.ndim - grid_axes]):
            found = huge_cells(array[channel])
            if found and found.least > GAP:
                if name not in masked:
                    masked[name] = np.array(array)
                masked[name][channel][found.cells] = np.nan
                _warn_once()
    return masked


@cache
def _warn_once() -> None:
    log.warning(
        "Single cells are over %g standard deviations away from all others. They are left out of "
        "the normalisation and of the loss. If they are physical, give their channel a "
        "logarithm in transforms.normaliser.scaling.",
        GAP,
    )
