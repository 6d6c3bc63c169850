"""How far a function of fields sees, and the parts of a grid on which it can be computed alone.

Fields have the shape (samples, channels, *grid). They may lie on several grids, each a whole
multiple of the coarsest. All lengths count the cells of that one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

FEWEST_CELLS, MOST_CELLS = 2**16, 80**3  # of a tile with its halo
SIDE_IN_HALOS = 7.4  # of such a tile; a smaller one would mostly compute its halo
WORTH_TILING = 1.4  # the cells of a grid over those of a tile
# The cells along the examined axis and along the others, by the number of axes.
TRIAL_GRIDS = {1: (1024, 0), 2: (256, 64), 3: (128, 32)}
BLOCK = 16  # cells that are changed, besides one on either side
UNCHANGED, ROUNDED = 1e-6, 1e-3  # of an output's standard deviation, on one grid and on two


class Locality(NamedTuple):
    """How a function treats one axis; see `workflow.data.abilities.network_traits`."""

    reach: float
    stride: int = 1
    may_wrap: bool = True

    @property
    def halo(self) -> float:
        """One cell more than the reach lets two tiles be compared."""
        if math.isinf(self.reach):
            return math.inf
        return math.ceil((self.reach + 1) / self.stride) * self.stride


class Span(NamedTuple):
    """The part of a tile along one axis: its input `cells`, and the results `first` to `last`."""

    cells: Array
    first: int
    last: int

    @property
    def offset(self) -> int:
        """The place of `first` among the cells."""
        return int(np.searchsorted(self.cells, self.first))


def coarsest_grid(shapes: Sequence[Sequence[int]]) -> tuple[int, ...] | None:
    """Return the grid of which all these are multiples, if it is one of them."""
    coarsest = tuple(min(shapes, key=math.prod))
    for shape in shapes:
        if len(shape) != len(coarsest) or not all(coarsest) or np.mod(shape, coarsest).any():
            return None
    return coarsest


def refined(cells: Array, factor: int) -> Array:
    """Return the cells of a finer grid that lie within these."""
    return np.asarray(cells[:, None] * factor + np.arange(factor)).ravel()


def index_of(cells: Sequence[Array], coarsest: Sequence[int], shape: Sequence[int]) -> Any:
    """Return the index of some cells of the coarsest grid in an array of any of the grids."""
    factors = np.floor_divide(shape[-len(coarsest) :], coarsest)
    own = [refined(some, factor) for some, factor in zip(cells, factors, strict=True)]
    if all(len(some) == some[-1] - some[0] + 1 and some[0] == some.min() for some in own):
        return (..., *(slice(some[0], some[-1] + 1) for some in own))
    return (..., *np.ix_(*own))


def divide(grid: Sequence[int], axes: Sequence[Locality]) -> list[list[Span]] | None:
    """Return the spans along each axis, or None if the grid is best computed at once."""
    halo = max((axis.halo for axis in axes if math.isfinite(axis.halo)), default=0)
    room = float(np.clip((SIDE_IN_HALOS * halo) ** len(grid), FEWEST_CELLS, MOST_CELLS))
    spans: dict[int, list[Span]] = {}
    for i in sorted(range(len(grid)), key=lambda i: (math.isfinite(axes[i].halo), grid[i])):
        side = round(room ** (1 / (len(grid) - len(spans))))
        spans[i] = _spans(grid[i], axes[i], side)
        room /= max(len(span.cells) for span in spans[i])
    tile = math.prod(max(len(span.cells) for span in own) for own in spans.values())
    return [spans[i] for i in sorted(spans)] if math.prod(grid) > WORTH_TILING * tile else None


def _spans(length: int, axis: Locality, side: int) -> list[Span]:
    if length <= max(side, 4 * axis.halo):
        return [Span(np.arange(length), 0, length)]
    halo = int(axis.halo)
    longest = max(halo, (side - 2 * halo) // axis.stride * axis.stride)
    step = math.ceil(length / math.ceil(length / longest) / axis.stride) * axis.stride
    ends = [(first, min(first + step, length)) for first in range(0, length, step)]
    return [Span(_with_halo(first, last, length, axis), first, last) for first, last in ends]


def _with_halo(first: int, last: int, length: int, axis: Locality) -> Array:
    """Return whole strides of cells in ascending order.

    The edges of the grid thus remain the edges of the tile, where the function wraps around or
    pads as it does on the whole grid. The jump between two distant parts lies in their halos.
    """
    cells = np.arange(first - int(axis.halo), last + int(axis.halo))
    cells = cells % length if axis.may_wrap else cells.clip(0, length - 1)
    cells = refined(np.unique(cells // axis.stride), axis.stride)
    return cells[cells < length]


def trials(grid: Sequence[int], axes: Sequence[Locality]) -> Iterator[list[list[Span]]]:
    """Yield divisions of grids that are small enough to compare their tiles with the whole.

    Each has all cells of one axis, and is cut along that one. The tiles at the walls are as thin as
    possible, so that they lack whatever a wall takes from elsewhere.
    """
    _, across = TRIAL_GRIDS[len(grid)]
    for i, (length, axis) in enumerate(zip(grid, axes, strict=True)):
        if length <= 4 * axis.halo:
            continue
        cuts = [0, axis.halo, length // 2, length - axis.halo]
        ends = pairwise([*(int(cut) // axis.stride * axis.stride for cut in cuts), length])
        spans = [[Span(np.arange(min(n, across)), 0, min(n, across))] for n in grid]
        spans[i] = [Span(_with_halo(a, b, length, axis), a, b) for a, b in ends]
        yield spans


def measure(
    function: Callable[[list[Array]], Array],
    crop: Callable[[Any], list[Array]],
    grid: Sequence[int],
) -> list[Locality]:
    """Change a slab of the input, and see how far the output changes.

    Args:
        function: Maps fields to a field.
        crop: Returns the fields of one sample, in the given cells along each axis.
        grid: The coarsest one.
    """
    along, across = TRIAL_GRIDS[len(grid)]
    found = []
    for axis in range(len(grid)):
        trial = [min(cells, along if i == axis else across) for i, cells in enumerate(grid)]
        reach = _reach(function, crop([*map(np.arange, trial)]), trial, axis)
        stride = 2 ** int(math.log2(reach + 1)) if math.isfinite(reach) else 1  # at most
        found.append(Locality(reach, stride))
    return found


def _reach(
    function: Callable[[list[Array]], Array], fields: list[Array], grid: Sequence[int], axis: int
) -> float:
    length = grid[axis]
    if length < 3 * BLOCK:
        return math.inf

    def along(first: int, last: int, array: Array) -> Any:
        cells = [np.arange(first, last) if i == axis else np.arange(n) for i, n in enumerate(grid)]
        return index_of(cells, grid, array.shape)

    before = function([field.copy() for field in fields])
    if coarsest_grid([grid, before.shape[2:]]) != tuple(grid):
        return math.inf
    first = length // 2 // BLOCK * BLOCK - 1
    last = first + BLOCK + 2
    changed = [field.copy() for field in fields]
    for field in changed:
        field[along(first, last, field)] = 2 * field[along(first, last, field)] + 1
    after = function([field.copy() for field in changed])
    places = _differing(after, before, axis, length, UNCHANGED)
    if places and (places[0] == 0 or places[-1] == length - 1):
        return math.inf
    reach = max(0, first - places[0], places[-1] + 1 - last) if places else 0

    # Equal tiles would agree even if the function took a cell's size from the grid's.
    shorter = (length - 1) // (2 * BLOCK) * 2 * BLOCK
    output = function([field[along(0, shorter, field)].copy() for field in changed])
    places = _differing(output, after[along(0, shorter, after)], axis, shorter, ROUNDED)
    return math.inf if any(reach < place < shorter - reach - 1 for place in places) else reach


@np.errstate(all="ignore")
def _differing(
    output: Array, reference: Array, axis: int, length: int, tolerance: float
) -> list[int]:
    """Return the cells along an axis, which has `length` of them, at which two outputs differ."""
    spread = reference.std(axis=tuple(range(2, reference.ndim)), keepdims=True)
    differs = ~(np.abs(output - reference) <= tolerance * spread)
    by_place = np.moveaxis(differs, 2 + axis, 0).reshape(length, -1)
    return [*map(int, np.flatnonzero(by_place.any(axis=1)))]
