"""Recognise the fill values of a model's training data in the arrays that it is given."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from workflow.types import Array
from workflow.windows.tracks import MIN_FILL

FIELDS = "transforms.fields:"


def without_fills(array: Array, fills: Sequence[float], about: Mapping[str, Any]) -> Array:
    """Return fields (batch, channels, *grid) with NaN for the fill values of an exported model.

    As in training, a value that `Mask` does not name is data if it lies within the range of its
    channel. A uniform channel, such as a parameter, has no fill values.
    """
    if not fills or array.ndim < 3:
        return array
    specs, grid = about.get("transforms", ()), tuple(range(2, array.ndim))
    named = [spec.get("fill_value") for spec in specs if spec["use"] == f"{FIELDS}Mask"]
    for fill in fills:
        if abs(fill) < MIN_FILL and not _keeps_values(about):
            continue
        with np.errstate(over="ignore"):
            cells = np.abs(array - fill) <= 1e-6 * abs(fill)
        if cells.any():
            rest = np.where(cells, np.nan, array)
            low, high = (end.reduce(rest, grid, keepdims=True) for end in (np.fmin, np.fmax))
            is_fill = ~np.isnan(low) if fill in named else (fill < low) | (fill > high)
            array = np.where(is_fill, rest, array)
    return array


def _keeps_values(about: Mapping[str, Any]) -> bool:
    """Return whether no transform of the user's can have produced a small value such as 0."""
    uses = [spec["use"] for spec in about.get("transforms", ())]
    if about.get("history") and f"{FIELDS}NextStep" in uses:  # later stages only augment
        uses = uses[: uses.index(f"{FIELDS}NextStep")]
    return all(use.startswith(FIELDS) for use in uses)
