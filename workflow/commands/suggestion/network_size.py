"""Size the networks of `billow init`, and estimate their cost."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, NamedTuple

from workflow.commands.suggestion.reach import Travel, is_large

FOLD = 2
WIDTH, MOST_WIDTH = 16, 32  # the former is the default of `GatedNet`
FEW_CHANNELS = 12  # that the default width can carry
CELL_WIDTH, LARGEST_WIDTH = 64, 256
MOST_PRODUCTS = 2**28  # in one model step of a sample, for a network that is wider than usual
SMOOTH_CELLS = 8  # the typical wavelength from which a field may be folded
SMOOTH_CHANGE_CELLS = 5  # and that of its change, which is rougher even in a smooth flow
SHORT_AXIS = 64  # cells, below which an odd length costs more than folding saves
MOST_COST = 0.6  # of a folded network over a plain one, which is somewhat more accurate


class NetworkSize(NamedTuple):
    """The settings of `GatedNet` that decide its cost."""

    reach: int
    width: int = WIDTH
    fold: int = 1

    def cost(self, channels: int, axes: int) -> float:
        """Return the products for each cell of the grid and each point of a stencil."""
        cells = int(self.fold**axes)
        gates = (math.ceil(self.reach / self.fold) - 3).bit_length() + 1
        values = cells * channels
        return (2 * gates * self.width**2 + (2 * self.width + values) * values) / cells


def fitted_width(channels: int, is_compressed: bool) -> int:
    """Return a width with room for all channels. Compressed ones interact less simply."""
    if channels <= FEW_CHANNELS and not is_compressed:
        return WIDTH
    return min(max(MOST_WIDTH, 2 ** (channels - 1).bit_length()), LARGEST_WIDTH)


def affordable_width(travel: Travel, channels: int, is_compressed: bool) -> int:
    """Return `fitted_width`, or less if a sample of this grid would then take too long."""
    axes = len(travel.grid)
    cells = math.prod(travel.patch_size() if is_large(travel.grid) else travel.grid)
    default = NetworkSize(travel.reach()).cost(channels, axes)
    allowed = max(default, MOST_PRODUCTS / cells / 3**axes)
    size = NetworkSize(replace(travel, is_wide=True).reach(), fitted_width(channels, is_compressed))
    while size.width > WIDTH and size.cost(channels, axes) > allowed:
        size = size._replace(width=size.width // 2)
    return size.width


def cell_network(channels: int, extra_channels: int) -> dict[str, Any]:
    """Return the network for states without a grid."""
    extra = {"extra_channels": extra_channels} if extra_channels else {}
    width = min(max(CELL_WIDTH, 2 * fitted_width(channels, is_compressed=True)), LARGEST_WIDTH)
    return {"use": "learners.cell_net:CellNet", "channels": channels, **extra, "width": width}


def folded_size(travel: Travel, channels: int) -> NetworkSize | None:
    """Return a folded network, if the grid is large and that saves enough."""
    plain, grid = NetworkSize(travel.reach()), travel.grid
    divides = all(length % FOLD == 0 or length >= SHORT_AXIS for length in grid)
    if travel.is_wide or not (is_large(grid) and len(grid) > 1 and divides):
        return None
    values = FOLD ** len(grid) * channels
    width = min(max(WIDTH, 8 * math.ceil(values / 8)), MOST_WIDTH)
    folded = NetworkSize(travel.reach(FOLD), width, FOLD)
    is_cheaper = folded.cost(channels, len(grid)) <= MOST_COST * plain.cost(channels, len(grid))
    return folded if is_cheaper else None
