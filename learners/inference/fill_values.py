"""Recognise the fill values of a model's training data in the arrays that it is given."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from workflow.types import Array
from workflow.windows.division import MIN_FILL

FIELDS = "transforms.fields:"
SAME = 1e-6  # relative difference from a fill value


def without_fills(array: Array, fills: Sequence[float], about: Mapping[str, Any]) -> Array:
    """Return fields (batch, channels, *grid) with NaN for the fill values of an exported model.

    As in training, a value that `Mask` does not name is data if it lies within the range of its
    channel. A uniform channel, such as a parameter, has no fill values.
    """
    if not fills or array.ndim < 3:
        return array
    grid = tuple(range(2, array.ndim))
    for fill, is_named in _searched(fills, about):
        with np.errstate(over="ignore"):
            cells = np.abs(array - fill) <= SAME * abs(fill)
        if cells.any():
            rest = np.where(cells, np.nan, array)
            low, high = (end.reduce(rest, grid, keepdims=True) for end in (np.fmin, np.fmax))
            is_fill = ~np.isnan(low) if is_named else (fill < low) | (fill > high)
            array = np.where(is_fill, rest, array)
    return array


def tensor_without_fills(x: Tensor, fills: Sequence[float], about: Mapping[str, Any]) -> Tensor:
    """Do the same to a tensor, in operations that can be traced and differentiated."""
    if x.ndim < 3:
        return x
    grid = list(range(2, x.ndim))
    for fill, is_named in _searched(fills, about):
        cells = (x.double() - fill).abs() <= SAME * abs(fill)
        others = cells | x.isnan()
        low = x.masked_fill(others, math.inf).amin(grid, keepdim=True)
        high = x.masked_fill(others, -math.inf).amax(grid, keepdim=True)
        is_fill = low <= high  # the channel has other values
        if not is_named:
            is_fill = is_fill & ((low > fill) | (high < fill))
        x = x.masked_fill(cells & is_fill, math.nan)
    return x


def _searched(fills: Sequence[float], about: Mapping[str, Any]) -> list[tuple[float, bool]]:
    """Return the fill values to look for, and whether `Mask` names each."""
    specs = about.get("transforms", ())
    named = [spec.get("fill_value") for spec in specs if spec["use"] == f"{FIELDS}Mask"]
    found = (fill for fill in fills if abs(fill) >= MIN_FILL or _keeps_values(about))
    return [(fill, fill in named) for fill in found]


def _keeps_values(about: Mapping[str, Any]) -> bool:
    """Return whether no transform of the user's can have produced a small value such as 0."""
    uses = [spec["use"] for spec in about.get("transforms", ())]
    if about.get("history") and f"{FIELDS}NextStep" in uses:  # later stages only augment
        uses = uses[: uses.index(f"{FIELDS}NextStep")]
    return all(use.startswith(FIELDS) for use in uses)
