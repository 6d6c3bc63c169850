"""Tell from fields (channels, *grid) which axes are periodic, and which integrals are conserved.

An axis is periodic if the fields cross its *seam*, from the last cell to the first, as they cross
the cell faces beside it. The jump alone does not show that, because two walls can hold a field at
the same value. So the slope and the curvature must continue too. A rough field has neither, so
its two edges must be correlated like neighbours.

The last cells of a periodic axis may repeat its first ones, as an end point or ghost cells do. Such
an axis is judged without them.

A channel is conserved if its mean changes by a negligible fraction of the change of its cells.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array

MIN_CELLS = 8  # along an axis
MAX_LINES = 128  # of one frame, that are examined along an axis
ORDERS = (1, 2, 3)  # of the differences across the seam
ALIKE = 1.7  # the factor within which they equal those beside it
BROKEN = 2.5  # and the one from which they do not
QUIET = 0.03  # of the typical difference or change; with less, nothing has reached an edge
EQUAL = 0.15  # a jump below this share of those beside it shows a symmetry, not a neighbour
KEPT, CHANGED = 3e-4, 1e-3  # the change of a mean, over the RMS change of the cells
ROUNDING = 2.0**-23  # of float32, in which many solvers compute whatever they write
HARMFUL = 0.003  # of a channel's largest standard deviation, by which its mean may drift in all
CORRUPT = 1e3  # the growth of a channel's RMS from which one output proves nothing
BLOCK = 2**18  # cells that are converted to float64 at once

MOST_REPEATED = 8  # cells of an axis
COPIED = 1e-3  # of the difference between neighbours, within which one cell is a copy of another
MOST_END_CELLS = 4  # up to which a list of sizes describes both ends of an axis

CellSizes = Sequence[Sequence[float] | None]  # see `Supervised.cell_sizes`
Change = tuple[Array, Array]  # an earlier and a later frame of one simulation


class Finding(NamedTuple):
    """Whether a property holds, or None if the data cannot tell, and a clause that says why."""

    holds: bool | None
    evidence: str


class Drift(NamedTuple):
    """How far the mean of a channel has moved in one simulation.

    Attributes:
        total: The sum of its changes between the outputs that could be compared.
        spread: The largest standard deviation.
        magnitude: The largest RMS.
        weight: That of the valid cells in the latest output, or NaN after an interruption.
        mean: The mean of that output.
        rms: Its RMS.
    """

    total: float = 0.0
    spread: float = 0.0
    magnitude: float = 0.0
    weight: float = math.nan
    mean: float = 0.0
    rms: float = 0.0

    def after(self, sums: Array) -> Drift:
        """Include a later output, given its `sums_of`."""
        weight, first, second = map(float, sums)
        if not (weight > 0 and math.isfinite(second)):
            return self
        mean, rms = first / weight, math.sqrt(second / weight)
        if rms > CORRUPT * self.rms > 0:
            return self._replace(rms=rms)
        has_same_cells = math.isclose(weight, self.weight, rel_tol=1e-12)
        total = self.total + (mean - self.mean) if has_same_cells else self.total
        spread = math.sqrt(max(0, rms**2 - mean**2))
        return Drift(total, max(self.spread, spread), max(self.magnitude, rms), weight, mean, rms)

    def interrupted(self) -> Drift:
        """Keep the next output from being compared with the latest."""
        return self._replace(weight=math.nan)

    def is_harmful(self, roundings: float) -> bool:
        """Return whether it exceeds both HARMFUL and the error of so many roundings to float32.

        The errors of a solver add up like a random walk, and may also have a bias.
        """
        error = ROUNDING * self.magnitude * (4 * math.sqrt(roundings) + roundings)
        return abs(self.total) > max(HARMFUL * self.spread, error)


def roundings_in(solver_steps: int) -> float:
    """Return how many one output may add to a `Drift`. A biased step adds up to a quarter."""
    return min(max(1, solver_steps / 4), 4)


def axis_name(axis: int, dimensions: int, labels: Sequence[str] = ()) -> str:
    """Name an axis of a grid by its place in array order, given the `Box.axes` if known."""
    if len(labels) != dimensions:
        return "zyx"[axis - dimensions]
    in_array_order = labels if "r" in labels else labels[::-1]  # modes are stored as (r, z)
    return in_array_order[axis]


@np.errstate(all="ignore")
def find_periodicity(frames: Sequence[Array], axis: int) -> Finding:
    """Judge one axis of the grid. One channel that breaks at the seam outweighs all others."""
    if frames[0].shape[1 + axis] < MIN_CELLS:
        return Finding(None, f"it has fewer than {MIN_CELLS} cells")
    channels = np.stack([lines_along(frame, axis) for frame in frames], axis=1)
    findings = [_judge_seam(lines) for lines in channels]
    return min(findings, key=lambda finding: [False, True, None].index(finding.holds))


@np.errstate(all="ignore")
def find_repeats(frames: Sequence[Array], axis: int) -> int:
    """Return how many cells at the end of a periodic axis are copies of its first ones, if any."""
    lines = np.stack([lines_along(frame, axis) for frame in frames], axis=1)
    cells = lines.shape[-1]
    others = (1, 2, 3)  # of (channels, frames, lines, cells)
    allowed = COPIED**2 * _mean(np.square(np.diff(lines)), others)
    allowed += (2 * ROUNDING) ** 2 * _mean(np.square(lines), others)

    def are_equal(one: Array, other: Array) -> bool:
        return not (_mean(np.square(one - other), others) > allowed).any()

    if are_equal(lines[..., :2], lines[..., :-3:-1]):  # a symmetry, which walls can have too
        return 0
    for count in range(1, min(MOST_REPEATED, cells - MIN_CELLS) + 1):
        first = lines[..., :count]
        if are_equal(first, lines[..., -count:]) and not are_equal(first, first[:, :1]):
            holds = find_periodicity([*lines[..., :-count].swapaxes(0, 1)], axis=1).holds
            return count if holds or (holds is None and count > 1) else 0
    return 0


def without_repeats(field: Array, repeated: Sequence[int]) -> Array:
    """Return the distinct cells of an array whose last axes are those of `repeated`."""
    return field[(..., *(slice(None, -count or None) for count in repeated))]


def lines_along(frame: Array, axis: int) -> Array:
    """Return some lines of cells along an axis, (channels, lines, cells).

    As a field, they give the same findings about their last axis.
    """
    index: Any = (slice(None), *line_cells(frame.shape[1:], axis))
    return np.asarray(frame[index], np.float64)


def line_cells(grid: Sequence[int], axis: int) -> list[Array]:
    """Return the index of the cells of `lines_along`."""
    index = [places[:, None] for places in line_starts(grid, axis, MAX_LINES)]
    index[axis] = np.arange(grid[axis])[None].repeat(len(index[axis]), axis=0)
    return index


def line_starts(grid: Sequence[int], axis: int, most: int) -> Array:
    """Return the first cells, (axes, lines), of evenly spread lines along an axis."""
    across = [1 if other == axis else length for other, length in enumerate(grid)]
    count = math.prod(across)
    chosen = np.linspace(0, count - 1, min(count, most)).astype(int)
    return np.array(np.unravel_index(chosen, across))


class _Seam(NamedTuple):
    """The RMS differences of one order, as ratios."""

    over_neighbours: float  # across the seam, over those beside it
    over_interior: float  # across the seam, over the largest elsewhere
    activity: float  # beside the seam, over the typical one
    size: float  # across the seam, over the typical difference between neighbours


def _judge_seam(lines: Array) -> Finding:
    """Judge the lines (frames, lines, cells) of one channel."""
    seams = [_measure_seam(lines, order) for order in ORDERS]
    for seam, what in zip(seams, ("values", "slope", "curvature"), strict=True):
        if seam.over_neighbours > BROKEN and seam.over_interior > 1:
            return Finding(False, _describe_jump(what, seam))
    jump = seams[0]
    if not jump.activity > QUIET:
        return Finding(None, "the fields hardly vary at its edges")
    if jump.over_neighbours < EQUAL:
        return Finding(None, "its edges are nearly equal, as at two walls or a repeated point")
    evidence = _describe_jump("values", jump)
    is_smooth = seams[-1].size < 1 and seams[-1].over_interior < 1
    if not all(seam.over_neighbours < (BROKEN if is_smooth else ALIKE) for seam in seams):
        return Finding(None, f"{evidence}, and the fields are not as smooth there")
    if not (is_smooth or _edges_correlate(lines)):
        return Finding(None, f"{evidence}, but the two edges do not vary together")
    return Finding(True, evidence)


def _describe_jump(what: str, seam: _Seam) -> str:
    ratio = seam.over_neighbours
    size = f"{ratio:.1f}" if ratio < 1000 else "over 1000"
    return f"the jump in the {what} across the edge is {size} times that beside it"


def _measure_seam(lines: Array, order: int) -> _Seam:
    """Weight all frames equally, so that neither growth nor a passing shock decides."""
    wrapped = np.concatenate([lines, lines[..., :order]], axis=-1)
    squares = _mean(np.square(np.diff(wrapped, order)), axis=1)  # (frames, cells)
    rounding = (2**order * ROUNDING) ** 2 * _mean(np.square(lines), axis=(1, 2))
    is_resolved = _mean(squares, axis=1) > rounding
    squares = squares[is_resolved]
    typical = _mean(np.square(np.diff(lines[is_resolved])), axis=(1, 2))
    across = squares[:, -order:].mean(axis=1)
    beside = (squares[:, 0] + squares[:, -order - 1]) / 2
    share = _mean(across / (across + beside))
    profile = np.nan_to_num(_mean(squares / _mean(squares, axis=1)[:, None], axis=0))
    return _Seam(
        over_neighbours=float(np.sqrt(share / (1 - share))),
        over_interior=float(np.sqrt(profile[-order:].max() / profile[:-order].max())),
        activity=math.sqrt(min(profile[0], profile[-order - 1])),
        size=math.sqrt(_mean(across / typical)),
    )


def _edges_correlate(lines: Array) -> bool:
    """Return whether the first and the last cells vary together, about as neighbours do."""
    edges = lines[..., [-2, -1, 0, 1]].reshape(-1, 4)
    edges = np.unique(edges[~np.isnan(edges).any(axis=1)], axis=0)
    if len(edges) < 4:
        return False
    before, across, after = np.corrcoef(edges.T).diagonal(1)
    by_chance = 3 / math.sqrt(len(edges))
    return bool(across > max(0.1, by_chance, 0.8 * min(before, after)))


def find_conservation(changes: Sequence[Change], channel: int, sizes: CellSizes = ()) -> Finding:
    """Judge the integral of a channel over its valid cells."""
    return judge_drifts([relative_drift(a[channel], b[channel], sizes) for a, b in changes])


def _size_vectors(sizes: CellSizes, grid: Sequence[int]) -> list[Array]:
    vectors = []
    for cells, listed in zip(grid, sizes or [None] * len(grid), strict=True):
        vector = np.array(listed or (), np.float64)
        if len(vector) <= MOST_END_CELLS:
            vector = np.concatenate([vector, np.ones(cells - 2 * len(vector)), vector[::-1]])
        vectors.append(vector)
    return vectors


def weights_along_axes(
    sizes: CellSizes, repeated: Sequence[int], grid: Sequence[int]
) -> list[Array]:
    """Return the factors of the stored cells' weights in an integral. A copy has none."""
    copies = repeated or [0] * len(grid)
    vectors = _size_vectors(sizes, np.subtract(grid, copies).tolist())
    return [np.pad(vector, (0, count)) for vector, count in zip(vectors, copies, strict=True)]


def sums_of(field: Array, vectors: Sequence[Array]) -> Array:
    """Return the sums of the weights of a field's valid cells, of its values and of their squares.

    The sums of the parts of a grid add up.

    Args:
        field: One channel.
        vectors: See `weights_along_axes`.
    """
    along, *across = vectors
    is_weighted = any((vector != 1).any() for vector in vectors)
    rows = max(1, BLOCK * len(field) // field.size)
    sums = np.zeros(3)
    for first in range(0, len(field), rows):
        block = slice(first, first + rows)
        values = field[block].astype(np.float64).ravel()
        valid = ~np.isnan(values)
        values[~valid] = 0
        weights = valid.astype(np.float64)
        if is_weighted:
            weights *= functools.reduce(np.multiply.outer, [along[block], *across]).ravel()
        sums += [weights.sum(), *(np.einsum("i,i", weights, x) for x in (values, values**2))]
    return sums


@np.errstate(all="ignore")
def relative_drift(earlier: Array, later: Array, sizes: CellSizes = ()) -> float | None:
    """Return the change of a field's mean over that of its cells, unless rounding hides it."""
    along, *across = _size_vectors(sizes, later.shape)
    rows = max(1, BLOCK * len(later) // later.size)
    sums = np.zeros(4)
    for first in range(0, len(later), rows):
        block = slice(first, first + rows)
        values = later[block].astype(np.float64)
        change = values - earlier[block]
        valid = ~np.isnan(change)
        weights = functools.reduce(np.multiply.outer, [along[block], *across])[valid]
        values, change = values[valid], change[valid]
        sums += np.array([weights.sum(), *(weights @ x for x in (change, change**2, values**2))])
    drift, squared_change, squared_value = sums[1:] / sums[0]
    return drift_ratio(drift, squared_change, squared_value, later.size)


def drift_ratio(
    drift: float, squared_change: float, squared_value: float, cells: int
) -> float | None:
    """Like `relative_drift`, given the change of the mean and two mean squares of so many cells."""
    size = math.sqrt(squared_change)
    rounding = 4 * ROUNDING * math.sqrt(squared_value / cells)
    is_resolved = rounding < KEPT * size or abs(drift) > 100 * rounding
    return abs(drift) / size if size > 0 and is_resolved else None


def judge_drifts(drifts: Sequence[float | None]) -> Finding:
    """Judge a channel by its `relative_drift` in some steps."""
    ratios = [drift for drift in drifts if drift is not None]
    if not ratios:
        return Finding(None, "it hardly changes")
    ratio = float(np.mean(ratios))
    evidence = f"between outputs, its mean changes {ratio:.1g} times as much as a typical cell"
    if ratio > CHANGED:
        return Finding(False, evidence)
    return Finding(True if ratio < KEPT else None, evidence)


@np.errstate(all="ignore")
def reaches_edges(changes: Sequence[Change], axis: int) -> bool:
    """Return whether a field changes at both ends of an axis. Until then, an outflow is hidden."""
    reached = np.zeros(2, bool)
    for earlier, later in changes:
        squares = _mean(np.square(lines_along(later, axis) - lines_along(earlier, axis)), axis=1)
        ends = squares[:, [0, -1]] / _mean(squares, axis=1)[:, None]
        reached |= (ends > QUIET**2).any(axis=0)
    return bool(reached.all())


def _mean(values: Array, axis: int | tuple[int, ...] | None = None) -> Array:
    """Like `np.nanmean`, without its warning if no value is valid."""
    valid = ~np.isnan(values)
    return np.asarray(values.sum(axis, where=valid) / valid.sum(axis))
