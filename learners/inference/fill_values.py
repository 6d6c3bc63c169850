"""Recognise the fill values of a model's training data in the arrays that it is given."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from workflow.data.fill_values import MIN_FILL
from workflow.data.types import Array

FIELDS = "transforms.fields:"
SAME = 1e-6  # relative difference from a fill value


def as_tensor(values: Any) -> Tensor:
    """Return values as a tensor that must not be changed. Masked cells of an array become NaN."""
    if isinstance(values, Tensor):
        return values if values.is_floating_point() or values.is_complex() else values.double()
    array = np.asanyarray(values)
    if array.dtype not in (np.float32, np.float64):
        array = array.astype(np.complex128 if np.iscomplexobj(array) else np.float64)
    array = np.require(np.ma.filled(array, np.nan), requirements=["C", "W", "E"])
    return torch.from_numpy(array.reshape(-1).reshape(array.shape))  # without negative strides


def without_fills(
    array: Array, fills: Sequence[float], about: Mapping[str, Any], *, fields: int = 0
) -> Array:
    """See `tensor_without_fills`."""
    if not fills:
        return array
    return tensor_without_fills(as_tensor(array), fills, about, fields=fields).numpy()


def tensor_without_fills(
    x: Tensor, fills: Sequence[float], about: Mapping[str, Any], *, fields: int = 0
) -> Tensor:
    """Return fields (batch, channels, *grid) with NaN for the fill values of an exported model.

    As in training, a value that `Mask` does not name is data if it lies within the range of its
    channel. A uniform channel, such as a parameter, has no fill values. The first `fields` channels
    are no parameters, and may lie wholly on land.
    """
    if x.ndim < 3:
        return x
    grid = list(range(2, x.ndim))
    for fill, is_named in _searched(fills, about):
        cells = (x.double() - fill).abs() <= SAME * abs(fill)
        others = cells | x.isnan()
        low = x.masked_fill(others, math.inf).amin(grid, keepdim=True)
        high = x.masked_fill(others, -math.inf).amax(grid, keepdim=True)
        is_fill = low <= high  # the channel has other values
        if fields:
            is_field = torch.arange(x.shape[1], device=x.device) < fields
            is_fill = is_fill | is_field.reshape(-1, *(1 for _ in grid))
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
