"""Cut training patches out of a domain, so that a model learns the domain and not the patch.

A frame may be only a part of the domain. Its box then says which of its sides are cuts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from transforms.fields import Patch
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.abilities.patches import RIM, cut_sides
from workflow.data.arrays import stored
from workflow.data.arrays.cuts import cells_of
from workflow.data.tiles import SLAB_CELLS
from workflow.data.types import Array, Frame
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import INPUT, TARGET, single_step

WIDEST_RIM = 10  # a patch is at least so many times as wide
USUAL_REACH = 11  # of a network that declares none
WALL_SHARE = 0.4  # of the training patches
ACTIVE_SHARE = 0.75  # of those of a next-step model
EXAMINED_CELLS = 2**12  # to find where something happens, for one training patch


def rim_width(side: int, reach: float | None) -> int:
    """Return the cells at a cut side that the loss skips. Distant cells matter least."""
    return int(min(USUAL_REACH if reach is None else reach, side // WIDEST_RIM))


class _Axis(NamedTuple):
    """One axis of a frame, from which patches of `side` cells are cut.

    Attributes:
        period: The distinct cells if the frame wraps around, or else 0.
        cuts: Whether the domain goes on beyond the frame's low and high end.
        rim: Its width at a cut side of a patch.
    """

    length: int
    side: int
    period: int
    cuts: tuple[bool, bool]
    rim: int

    @property
    def wraps(self) -> bool:
        """Whether a patch may cross the seam."""
        return self.period > 0 and self.side < self.length

    def at_walls(self) -> list[int]:
        """Return the first cell of each patch that lies at a wall, if a patch may also miss it."""
        if self.period or self.side == self.length:
            return []
        firsts = zip((0, self.length - self.side), self.cuts, strict=True)
        return [first for first, is_cut in firsts if not is_cut]

    def anywhere(self, rng: np.random.Generator) -> int:
        """Return a first cell, so that all cells are scored about as often."""
        if self.side == self.length:
            return 0
        if self.wraps:
            return int(rng.integers(self.period))
        return self.inside(int(rng.integers(1 - self.side + self.rim, self.length - self.rim)))

    def inside(self, first: int) -> int:
        """Return the nearest first cell that is possible."""
        return first if self.wraps else min(max(first, 0), self.length - self.side)

    def span(self, first: int) -> tuple[Array, tuple[int, int]]:
        """Return the cells of a patch, and the rim at both of its sides."""
        cells = first + np.arange(self.side)
        if self.wraps:
            return cells % self.period, (self.rim, self.rim)
        low = self.cuts[0] or first > 0
        high = self.cuts[1] or first < self.length - self.side
        return cells, (self.rim * low, self.rim * high)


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
        active_share: Of the patches, which lie where something happens. Around a local event,
            most others are empty. Their centre is drawn in proportion to each cell's share in the
            squared error of the baseline: persistence or, without earlier states, the spatial mean.
        examined_cells: The most among which that centre is drawn.
        history: The number of input frames of a time window.
        has_states: Whether those are earlier states of the target.
    """

    keeps_references = True

    traits: NetworkTraits
    keeps_sides: bool = True
    repeated: tuple[int, ...] = ()
    wall_share: float = 0.0
    active_share: float = 0.0
    examined_cells: float = EXAMINED_CELLS
    history: int = 0
    has_states: bool = False

    def for_validation(self) -> DomainPatch:
        """Return the stage whose patches all lie where something happens."""
        return replace(self, wall_share=0.0, active_share=1.0, examined_cells=SLAB_CELLS)

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        grid, size = self._layout(frame)
        axes = self._axes(frame, grid, size)
        firsts = self._place(frame, axes, rng)
        cells, rims = zip(*map(_Axis.span, axes, firsts), strict=True)
        patch = self._cut(frame, grid, cells)
        if size == grid and not any(True in axis.cuts for axis in axes):
            return patch
        fractions = np.divide(rims, np.c_[size, size]).ravel()
        return replace(patch, arrays={**patch.arrays, RIM: fractions})

    def _axes(self, frame: Frame, grid: Sequence[int], size: Sequence[int]) -> list[_Axis]:
        periodic = self.traits.periodic_axes(len(grid))
        copies = self.repeated or [0] * len(grid)
        axes = []
        for i, cuts in enumerate(cut_sides(frame.box, periodic)):
            period = grid[i] - copies[i] if periodic[i] and not any(cuts) else 0
            rim = rim_width(size[i], self.traits.reach) if periodic[i] or self.keeps_sides else 0
            axes.append(_Axis(grid[i], size[i], period, cuts, rim))
        return axes

    def _place(self, frame: Frame, axes: Sequence[_Axis], rng: np.random.Generator) -> list[int]:
        """Return the first cell along each axis."""
        share = self.active_share
        is_active = rng.random() < share if 0 < share < 1 else share == 1
        centre = self._active_cell(frame, axes, rng) if is_active else None
        if centre is None:
            firsts = [axis.anywhere(rng) for axis in axes]
        else:
            firsts = [a.inside(cell - a.side // 2) for a, cell in zip(axes, centre, strict=True)]
        walled = [i for i, axis in enumerate(axes) if axis.at_walls()]
        if walled and self.wall_share and rng.random() < self.wall_share:
            chosen = int(rng.choice(walled))
            firsts[chosen] = int(rng.choice(axes[chosen].at_walls()))
        return firsts

    def _active_cell(
        self, frame: Frame, axes: Sequence[_Axis], rng: np.random.Generator
    ) -> list[int] | None:
        """Draw one from a lattice of cells, unless the baseline has no error there."""
        step = single_step(frame.arrays, self.history)
        if TARGET not in step or step[TARGET].ndim != 1 + len(axes):
            return None
        grid = step[TARGET].shape[1:]
        spacing = max(1, math.ceil((math.prod(grid) / self.examined_cells) ** (1 / len(grid))))
        offsets = rng.integers(np.minimum(grid, spacing)) if spacing > 1 else np.zeros(len(grid))
        errors = self._baseline_errors(step, [slice(int(at), None, spacing) for at in offsets])
        if not errors.any():
            return None
        cell = offsets + spacing * np.array(_draw_cell(errors, rng))
        return [*map(int, cell * [axis.length for axis in axes] // grid)]

    @np.errstate(all="ignore")  # of uniform channels and invalid cells
    def _baseline_errors(self, step: Mapping[str, Array], where: Sequence[slice]) -> Array:
        """Return the squared errors of one step in some cells, relative to each channel's."""
        target = cells_of(step[TARGET], where)
        baseline, squares = stored.channel_moments(target)
        if self.has_states:
            inputs = cells_of(step[INPUT], where)
            baseline = latest_frame(inputs[None], self.history, len(target))[0]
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
