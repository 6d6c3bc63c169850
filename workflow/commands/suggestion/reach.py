"""Choose how far the network of `billow init` sees, and patches that leave it room for that."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

MAX_CELLS = 2**16  # of a sample; larger grids are trained on in patches
REACHES = (6, 10, 18, 34, 66, 130)  # of `GatedNet` in cells or blocks, with one more layer each
# By the number of axes. In one dimension, a further layer costs little.
LEAST_REACH, MOST_REACH = {1: 18, 2: 10, 3: 10}, {1: 130, 2: 66, 3: 34}
LEAST_WIDE_REACH = 6  # a wide network spends its work on the channels instead
# Small patches make quick steps, and many steps are what a model needs.
PATCH_SIDES, LONGEST_SIDES = {1: 1024, 2: 40, 3: 20}, {1: 1024, 2: 160, 3: 40}
SIDE_IN_TRAVELS, LEAST_SIDE_IN_TRAVELS = 8, 5  # so that the rim of a patch covers most of one
SPARE_FACTOR, SPARE_CELLS = 1.25, 4  # for faster parts of a signal, and for its stencil


def is_large(grid: Sequence[int]) -> bool:
    """Return whether a grid is trained on in patches."""
    return math.prod(grid) > MAX_CELLS


@dataclass(frozen=True)
class Travel:
    """The `cells` that a signal crosses on a grid in one model step, of `stride` outputs.

    They are None if that is unknown, and infinite for a steady result. `is_wide` says that the
    network has more than its default width.
    """

    grid: Sequence[int] = ()
    cells: float | None = None
    stride: int = 1
    is_wide: bool = False

    def patch_size(self) -> list[int]:
        """Return the cells of a patch along each axis."""
        side = PATCH_SIDES[self._long_axes]
        if self.cells is not None and math.isfinite(self.cells):
            wanted = 4 * round(SIDE_IN_TRAVELS * self.cells / 4)
            side = max(side, min(wanted, LONGEST_SIDES[self._long_axes]))
        return [min(length, side) for length in self.grid]

    @property
    def _long_axes(self) -> int:
        """Axes that are shorter than a patch do not count."""
        axes = sum(length > PATCH_SIDES[len(self.grid)] for length in self.grid)
        return len(self.grid) if axes == len(self.grid) else max(2, axes)

    def reach(self, fold: int = 1) -> int:
        """Return the setting of a network with this `fold`."""
        sample = self.patch_size() if is_large(self.grid) else self.grid
        useful = max(sample) // 2 if is_large(self.grid) else max(sample) - 1
        wanted = min(SPARE_FACTOR * (self.cells or 0) + SPARE_CELLS, useful)
        least, most = LEAST_REACH[len(self.grid)], MOST_REACH[len(self.grid)]
        least = LEAST_WIDE_REACH if self.is_wide and self.cells is not None else least
        return next(fold * n for n in REACHES if fold * n >= min(max(wanted, least), most))

    def over(self, outputs: int) -> Travel:
        """Return the travel in a model step of so many outputs."""
        return replace(
            self, cells=self.cells and outputs * self.cells, stride=outputs * self.stride
        )

    def followed_cells(self) -> float:
        """Return the longest travel that such a network learns."""
        by_reach = (self.reach() - SPARE_CELLS) / SPARE_FACTOR
        if is_large(self.grid):
            return min(by_reach, max(self.patch_size()) / LEAST_SIDE_IN_TRAVELS)
        return math.inf if self.reach() >= max(self.grid) - 1 else by_reach

    def evidence(self) -> list[str]:
        """Return the sentence on the reach, if it rests on the data."""
        if self.cells is None:
            return ["Check: the sample cannot tell how far a signal moves. `reach` must cover it."]
        if math.isinf(self.cells):
            return []
        distance = f"about {self.cells:.0f} cells" if self.cells >= 1.5 else "a cell or less"
        return [f"The signal moves {distance} per {self._step}. `reach` must exceed that."]

    @property
    def _step(self) -> str:
        return "output" if self.stride == 1 else "model step"

    def warnings(self, interval: float | None, unit: str) -> list[str]:
        """Say what to do about a signal that is too fast, given the interval between outputs."""
        followed = self.followed_cells()
        if self.cells is None or not followed < self.cells < math.inf:
            return []
        factor = math.ceil(self.cells / followed)
        advice = f"Write outputs at least {factor} times as often"
        if interval:
            advice += f", with an interval of at most {interval / factor:.3g} {unit}"
        if factor <= self.stride:
            advice = f"Use a --stride of at most {self.stride // factor}"
        return [
            f"Check: the signal moves about {self.cells:.0f} cells per {self._step}, but this "
            f"config follows only {followed:.0f}. Its rollouts will fail.",
            f"{advice}, or coarsen the grid by that factor.",
        ]
