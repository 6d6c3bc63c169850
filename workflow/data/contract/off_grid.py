"""Arrays that a simulation sends beside its grid: sensors, a spectrum or a coarser field.

Their dimensions are plain indices. Each box gets the whole array, and no transform takes it for a
part of the grid.
"""

from __future__ import annotations

from collections.abc import Sequence

from workflow.data.types import Dimension, Frame

INDEX = "index"  # followed by the position of the axis


def dimensions(shape: Sequence[int]) -> tuple[Dimension, ...]:
    """Return the dimensions of such an array."""
    return tuple(Dimension(f"{INDEX}{i}", size=size) for i, size in enumerate(shape))


def are_indices(axes: Sequence[Dimension]) -> bool:
    """Return whether dimensions are those of such an array."""
    return bool(axes) and axes[0].axis.startswith(INDEX)


def is_off_grid(frame: Frame, path: str) -> bool:
    """Return whether an array of a frame is one, or was stacked from them."""
    return are_indices(frame.dimensions.get(path.partition("/")[0], ()))
