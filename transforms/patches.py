"""Cut training patches out of a domain, so that a model learns the domain and not the patch."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from transforms.fields import Patch
from workflow.abilities.network_traits import NetworkTraits
from workflow.abilities.patches import RIM
from workflow.types import Array, Frame

WIDEST_RIM = 10  # a patch is at least so many times as wide
USUAL_REACH = 11  # of a network that declares none


def rim_width(side: int, reach: float | None) -> int:
    """Return the cells at a cut side that the loss skips. Distant cells matter least."""
    return int(min(USUAL_REACH if reach is None else reach, side // WIDEST_RIM))


@dataclass(frozen=True, kw_only=True)
class DomainPatch(Patch):
    """A `Patch` of `replay.augment` that crosses periodic seams, and records its rim.

    Attributes:
        traits: Those of the network.
        keeps_sides: Whether no later transform can mirror the patch. Otherwise it is unknown at
            which side a wall ends up, so only periodic axes get a rim.
        repeated: The cells at the end of each axis that are copies, which a seam leaves out.
    """

    keeps_references = True

    traits: NetworkTraits
    keeps_sides: bool = True
    repeated: tuple[int, ...] = ()

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        grid, size = self._layout(frame)
        wraps = self.traits.periodic_axes(len(grid))
        copies = self.repeated or [0] * len(grid)
        drawn = map(self._draw, grid, size, wraps, copies, [rng] * len(grid))
        cells, rims = zip(*drawn, strict=True)
        patch = self._cut(frame, grid, cells)
        if size == grid:
            return patch
        fractions = np.divide(rims, np.c_[size, size]).ravel()
        return replace(patch, arrays={**patch.arrays, RIM: fractions})

    def _draw(
        self, length: int, side: int, wraps: bool, copies: int, rng: np.random.Generator
    ) -> tuple[Array, tuple[int, int]]:
        """Return the cells along one axis, and the rim at both of its sides."""
        if side == length:
            return np.arange(length), (0, 0)
        rim = rim_width(side, self.traits.reach) if wraps or self.keeps_sides else 0
        if wraps:
            period = length - copies
            return (rng.integers(period) + np.arange(side)) % period, (rim, rim)
        # One that overhangs a wall moves back inside, so that the walls are not seen less.
        first = int(np.clip(rng.integers(1 - side + rim, length - rim), 0, length - side))
        return first + np.arange(side), (rim * (first > 0), rim * (first < length - side))
