"""The cells of a patch that a model can predict as it would on the whole grid.

Near a side at which a patch was cut out of its grid, a network lacks the neighbours that it needs.
These cells are the patch's *rim*. A side that lies at a wall has none.

A sample that is such a patch has the context array `RIM`. It holds the widths at the low and the
high side of each axis as fractions of the patch, so it fits fields of any resolution.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.data.abilities.context_arrays import PREFIX, is_context
from workflow.data.types import Array

RIM = f"{PREFIX}rim"


def inside_rim(rim: Array, grid: Sequence[int]) -> Array:
    """Return which cells of a patch's grid are not in its rim."""
    vectors = []
    for (low, high), length in zip(np.reshape(rim, (-1, 2)).tolist(), grid, strict=True):
        cells = np.arange(length)
        vectors.append((cells >= round(low * length)) & (cells < length - round(high * length)))
    return np.asarray(functools.reduce(np.logical_and.outer, vectors))


def with_only_rim(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Return a sample's arrays without the rest of their context."""
    return {name: array for name, array in arrays.items() if name == RIM or not is_context(name)}


def describe_patches(arrays: Mapping[str, Array], target: str) -> str:
    """Say which cells are scored in one step of a sample, or return "" if it is no patch."""
    if RIM not in arrays:
        return ""
    grid = arrays[target].shape[1:]
    return f"in random patches of {'x'.join(map(str, grid))} cells"


def without_rim(field: Array, rim: Array | None) -> Array:
    """Return a field (channels, *grid) with NaN in the rim. Other arrays stay as they are."""
    if rim is None or field.ndim != 1 + len(rim) // 2:
        return field
    return np.where(inside_rim(rim, field.shape[1:]), field, np.nan)
