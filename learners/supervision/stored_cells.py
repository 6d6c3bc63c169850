"""Grids whose stored cells are not all distinct, or not all of one size.

Fields are (batch, channels, *grid). See `Supervised.repeated` and `Supervised.cell_sizes`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from learners.data.rims import INNER, cut_axes
from workflow.errors import ConfigError, DataError
from workflow.scoring.domain import MOST_END_CELLS, CellSizes


def repeats_in(arrays: Mapping[str, Tensor], repeated: Sequence[int]) -> list[int]:
    """Return the repeated cells of a batch. A patch has none along the axes where it was cut."""
    if INNER not in arrays:
        return [*repeated]
    return [0 if cut else count for count, cut in zip(repeated, cut_axes(arrays), strict=False)]


def without_repeats(fields: Tensor, repeated: Sequence[int]) -> Tensor:
    """Return the distinct cells."""
    _check_axes("repeated", repeated, fields)
    if any(cells < 2 * count for cells, count in zip(fields.shape[2:], repeated, strict=True)):
        raise DataError(
            f"A grid of {tuple(fields.shape[2:])} cells is too small for learners.model.repeated="
            f"{[*repeated]}. Each axis needs at least twice its repeated cells."
        )
    return fields[(..., *(slice(None, -count or None) for count in repeated))]


def with_repeats(fields: Tensor, repeated: Sequence[int]) -> Tensor:
    """Append a copy of the first cells along each axis."""
    for axis, count in enumerate(repeated, 2):
        if count:
            fields = torch.cat([fields, fields.narrow(axis, 0, count)], dim=axis)
    return fields


def cell_weights(fields: Tensor, sizes: CellSizes, valid: Tensor | None) -> Tensor | None:
    """Return the weights of the cells in an integral, which are 0 where they are not `valid`."""
    if not any(sizes):
        return valid
    _check_axes("cell_sizes", sizes, fields)
    weights = torch.ones_like(fields[:1, :1])
    for axis, listed in enumerate(sizes, 2):
        if listed:
            vector = _along_axis(listed, fields.shape[axis], weights)
            weights = weights * vector.reshape(-1, *[1] * (fields.ndim - axis - 1))
    return weights if valid is None else weights * valid


def _along_axis(listed: Sequence[float], cells: int, like: Tensor) -> Tensor:
    vector = torch.tensor(listed).type_as(like)
    if len(listed) <= MOST_END_CELLS:
        return torch.cat([vector, like.new_ones(cells - 2 * len(listed)), vector.flip(0)])
    if len(listed) != cells:
        raise ConfigError(
            f"learners.model.cell_sizes lists {len(listed)} cells for an axis that has {cells}."
        )
    return vector / max(listed)


def _check_axes(name: str, setting: Sequence[object], fields: Tensor) -> None:
    if len(setting) != fields.ndim - 2:
        raise ConfigError(
            f"learners.model.{name} needs one entry for each of the {fields.ndim - 2} axes of the "
            f"grid, got {len(setting)}."
        )
