"""The cells of a patch that a model can predict as it would on the whole grid.

Near a side at which a patch was cut out of its grid, a network lacks the neighbours that it needs.
These cells are the patch's *rim*. A side that lies at a wall has none.

A sample that is such a patch has the context array `RIM`. It holds the widths at the low and the
high side of each axis as fractions of the patch, so it fits fields of any resolution.

The sample that patches are cut from may itself be only a part of the domain. In replay, it then has
the context array `PLACE`.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.data.abilities.context_arrays import PREFIX, is_context
from workflow.data.types import Array, Box, Domain

RIM = f"{PREFIX}rim"
PLACE = f"{PREFIX}place"


def is_part(box: Box) -> bool:
    """Return whether a box lacks some cells of its domain."""
    return box.domain is not None and box.extent != box.domain.shape


def cut_sides(box: Box, periodic: Sequence[bool]) -> list[tuple[bool, bool]]:
    """Return whether the domain goes on beyond each end of a box's axes, in array order."""
    if not is_part(box) or len(box.extent) != len(periodic):
        return [(False, False)] * len(periodic)
    sides = []
    for axis, wraps in zip(box.axes[::-1], periodic, strict=True):
        low, high, size = box.spans[axis]
        has_seam = wraps and high - low != size
        sides.append((has_seam or low > 0, has_seam or high != size))
    return sides


def place_array(box: Box) -> Array:
    """Return the value of `PLACE`: the `Span` of each axis, in a single row."""
    spans = [box.spans[axis] for axis in box.axes]
    return np.array([[(low, high, size or high) for low, high, size in spans]], np.float64)


def placed_box(place: Array) -> Box:
    """Invert `place_array`. The axes are named x, y and z."""
    lows, highs, sizes = np.asarray(place[0], int).T
    axes = len(sizes)
    domain = Domain(axes=tuple("xyz"[:axes]), first=(0,) * axes, shape=tuple(sizes.tolist()))
    offset, extent = tuple(lows.tolist()), tuple((highs - lows).tolist())
    return Box(index=0, offset=offset, extent=extent, domain=domain)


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
