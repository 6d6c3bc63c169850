"""Cut training patches out of a domain, so that a model learns the domain and not the patch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from transforms.fields import Patch
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.abilities.patches import RIM
from workflow.data.arrays import stored
from workflow.data.types import Array, Frame
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import INPUT, TARGET, single_step

WIDEST_RIM = 10  # a patch is at least so many times as wide
USUAL_REACH = 11  # of a network that declares none
WALL_SHARE = 0.4  # of the training patches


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
        wall_share: Of the patches, which are moved to a wall. Walls have their own dynamics but
            few of the cells, and a long rollout diverges there first.
    """

    keeps_references = True

    traits: NetworkTraits
    keeps_sides: bool = True
    repeated: tuple[int, ...] = ()
    wall_share: float = 0.0

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        grid, size = self._layout(frame)
        wraps = self.traits.periodic_axes(len(grid))
        copies = self.repeated or [0] * len(grid)
        firsts = self._place(frame, wraps, copies, rng)
        cells, rims = zip(*map(self._span, firsts, grid, size, wraps, copies), strict=True)
        patch = self._cut(frame, grid, cells)
        if size == grid:
            return patch
        fractions = np.divide(rims, np.c_[size, size]).ravel()
        return replace(patch, arrays={**patch.arrays, RIM: fractions})

    def _place(
        self, frame: Frame, wraps: Sequence[bool], copies: Sequence[int], rng: np.random.Generator
    ) -> list[int]:
        """Return the first cell along each axis."""
        grid, size = self._layout(frame)
        firsts = [*map(self._draw_first, grid, size, wraps, copies, [rng] * len(grid))]
        walled = [axis for axis, side in enumerate(size) if side < grid[axis] and not wraps[axis]]
        if walled and self.wall_share and rng.random() < self.wall_share:
            axis = rng.choice(walled)
            firsts[axis] = rng.choice([0, grid[axis] - size[axis]])
        return firsts

    def _rim(self, side: int, wraps: bool) -> int:
        return rim_width(side, self.traits.reach) if wraps or self.keeps_sides else 0

    def _draw_first(
        self, length: int, side: int, wraps: bool, copies: int, rng: np.random.Generator
    ) -> int:
        """Return the first cell along one axis, so that all cells are scored about as often."""
        if side == length:
            return 0
        if wraps:
            return int(rng.integers(length - copies))
        rim = self._rim(side, wraps)
        return int(np.clip(rng.integers(1 - side + rim, length - rim), 0, length - side))

    def _span(
        self, first: int, length: int, side: int, wraps: bool, copies: int
    ) -> tuple[Array, tuple[int, int]]:
        """Return the cells along one axis, and the rim at both of its sides."""
        cells, rim = first + np.arange(side), self._rim(side, wraps)
        if wraps and side < length:
            return cells % (length - copies), (rim, rim)
        return cells, (rim * (first > 0), rim * (first < length - side))


@dataclass(frozen=True, kw_only=True)
class ValidationPatch(DomainPatch):
    """Lies where something happens. Around a local event, most patches would be empty.

    Its centre is drawn in proportion to each cell's share in the squared error of the baseline:
    persistence or, without earlier states, the spatial mean.

    Attributes:
        history: The number of input frames of a time window.
        has_states: Whether those are earlier states of the target.
    """

    history: int = 0
    has_states: bool = False

    def _place(
        self, frame: Frame, wraps: Sequence[bool], copies: Sequence[int], rng: np.random.Generator
    ) -> list[int]:
        grid, size = self._layout(frame)
        errors = self._baseline_errors(frame, len(grid))
        if errors is None or not errors.any():
            return super()._place(frame, wraps, copies, rng)
        centre = np.multiply(_draw_cell(errors, rng), grid) // errors.shape
        firsts = centre - np.floor_divide(size, 2)
        inside = firsts.clip(0, np.subtract(grid, size))
        may_cross = np.logical_and(wraps, np.less(size, grid))
        return [*map(int, np.where(may_cross, firsts, inside))]

    @np.errstate(all="ignore")  # of uniform channels and invalid cells
    def _baseline_errors(self, frame: Frame, axes: int) -> Array | None:
        """Return the squared errors of the last step, or None if the target is no field."""
        step = single_step(frame.arrays, self.history)
        if TARGET not in step or step[TARGET].ndim != 1 + axes:
            return None
        target = np.asarray(step[TARGET])
        baseline, squares = stored.channel_moments(step[TARGET])
        if self.has_states:
            baseline = latest_frame(np.asarray(step[INPUT])[None], self.history, len(target))[0]
        errors = np.zeros(target.shape[1:], np.float32)
        for values, guess, scale in zip(target, baseline, np.sqrt(squares), strict=True):
            relative = np.square((values - guess) / scale, dtype=np.float32)
            errors += np.nan_to_num(relative, copy=False, posinf=0.0)
        return errors


def _draw_cell(weights: Array, rng: np.random.Generator) -> list[int]:
    """Return an index of `weights`, drawn in proportion to them, one axis after another."""
    cell = []
    for length in weights.shape:
        sums = weights.reshape(length, -1).sum(axis=1, dtype=np.float64)
        cell.append(int(rng.choice(length, p=sums / sums.sum())))
        weights = weights[cell[-1]]
    return cell
