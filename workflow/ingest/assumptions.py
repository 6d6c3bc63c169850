"""What a config assumes about the fields, and what one output shows of that.

`init` infers these settings from a short sample. A reader measures each output, because it may be
the only process with its values. `workflow.ingest.assumption_check` judges the measurements.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from workflow.data.abilities.patches import cut_sides, is_part
from workflow.data.types import Array, Box, Frame, Sample
from workflow.data.windows.steps import TARGET
from workflow.data.windows.tracks import NOW
from workflow.ingest.sketches import projection_of
from workflow.scoring.domain import (
    MIN_CELLS,
    MOST_REPEATED,
    ROUNDING,
    CellSizes,
    lines_along,
    sums_of,
    weights_along_axes,
    without_repeats,
)

# The factor by which a discontinuity exceeds the differences everywhere else, by their order. The
# first shows a jump. The third also shows a kink, but a thin layer reaches a factor of ten there.
DOMINANT = {1: 3.0, 3: 20.0}
SMOOTHER = 3.0  # an edge must become so much by the removal of copies, if nothing else shows them
COPIED = 0.05  # of the difference between neighbours, beyond which a cell is no copy of another


class Discontinuity(NamedTuple):
    """One that lies across the edge of an axis or inside it, and its size over any other one's."""

    at_edge: bool
    dominance: float
    repeats: int = 0  # the cells at the end that would explain it, as copies of the first ones


class Integrals(NamedTuple):
    """Those of the conserved channels, each with one row per channel.

    Attributes:
        sums: See `workflow.scoring.domain.sums_of`.
        projection: See `workflow.ingest.sketches`.
    """

    sums: Array
    projection: Array

    @property
    @np.errstate(all="ignore")
    def moments(self) -> Array:
        """The weight of the valid cells, their mean and their mean square."""
        return np.column_stack([self.sums[:, 0], self.sums[:, 1:] / self.sums[:, :1]])


class Evidence(NamedTuple):
    """What one box of one output shows, on so many `axes`. The last two are by axis."""

    box: Box
    axes: int
    integrals: Integrals | None
    discontinuities: dict[int, Discontinuity]
    uncopied: list[int]


@dataclass(frozen=True, kw_only=True)
class Assumptions:
    """The network's `periodic`, the settings of `Supervised`, and the layout's static inputs.

    Attributes:
        of_domain: Whether they are about the whole domain, and not about each box. A box then
            shows nothing of the axes that it divides.
    """

    periodic: bool | Sequence[bool] = False
    conserved: Sequence[int] = ()
    repeated: Sequence[int] = ()
    cell_sizes: CellSizes = ()
    static: Sequence[str] = ()
    of_domain: bool = False

    @np.errstate(all="ignore")
    def evidence(self, made: Sample | Frame) -> Evidence | None:
        """Measure a sample, or a frame that awaits its time window, if it has predicted fields."""
        if not (np.any(self.periodic) or self.conserved or any(self.repeated)):
            return None
        stored = made.arrays.get(NOW, made.arrays.get(TARGET))
        if stored is None or not self._fits(stored):
            return None
        axes = stored.ndim - 1
        is_cut = [self.of_domain and any(cuts) for cuts in cut_sides(made.box, [True] * axes)]
        repeated = [0 if cut else n for n, cut in zip(self.repeated, is_cut, strict=False)]
        counts = enumerate(repeated)
        uncopied = [i for i, n in counts if n and not _count_copies(lines_along(stored, i), [n])]
        field = without_repeats(stored, repeated)
        found = {}
        for axis, wraps in enumerate(np.resize(self.periodic, axes)):
            if wraps and not is_cut[axis] and field.shape[1 + axis] >= MIN_CELLS:
                found[axis] = _discontinuity(lines_along(field, axis))
        discontinuities = {axis: one for axis, one in found.items() if one is not None}
        integrals = self._integrals(stored, made.box if any(is_cut) else None)
        return Evidence(made.box, axes, integrals, discontinuities, uncopied)

    def combined(self, evidence: Sequence[Evidence]) -> Sequence[Evidence]:
        """Give the first part of an output the integrals of the domain, if all parts were read."""
        if not (self.of_domain and evidence and is_part(evidence[0].box)):
            return evidence
        first, *others = sorted(evidence, key=lambda one: one.box.index)
        assert first.box.domain is not None
        domain = math.prod(first.box.domain.shape)
        parts = [(e.integrals, math.prod(e.box.extent)) for e in (first, *others) if e.integrals]
        whole = None
        if sum(cells for _, cells in parts) == domain:
            projections = [one.projection * math.sqrt(cells / domain) for one, cells in parts]
            whole = Integrals(np.sum([one.sums for one, _ in parts], 0), np.hstack(projections))
        return [first._replace(integrals=whole), *(one._replace(integrals=None) for one in others)]

    def _fits(self, field: Array) -> bool:
        """The model reports settings that do not suit its arrays."""
        lengths = {len(self.repeated), len(self.cell_sizes)}
        lengths.add(0 if isinstance(self.periodic, bool) else len(self.periodic))
        has_axes = lengths <= {0, field.ndim - 1}
        return field.ndim > 1 and has_axes and max(self.conserved, default=0) < len(field)

    def _integrals(self, field: Array, part: Box | None) -> Integrals | None:
        if not self.conserved:
            return None
        grid, cells = field.shape[1:], [slice(None)] * (field.ndim - 1)
        if part is not None and part.domain and (any(self.cell_sizes) or any(self.repeated)):
            if grid != part.extent[::-1]:
                return None  # a transform has changed the cells, so their weights are unknown
            grid = part.domain.shape[::-1]
            cells = [slice(*part.spans[axis][:2]) for axis in part.axes[::-1]]
        weights = weights_along_axes(self.cell_sizes, self.repeated, grid)
        vectors = [vector[own] for vector, own in zip(weights, cells, strict=True)]
        sums = [sums_of(field[channel], vectors) for channel in self.conserved]
        return Integrals(np.array(sums), projection_of(field)[[*self.conserved]])


def _count_copies(lines: Array, counts: Iterable[int]) -> int:
    """Return the first of these numbers of last cells that are copies of the first ones, or 0."""
    lines = np.nan_to_num(lines)
    allowed = COPIED**2 * _mean_squares(np.diff(lines)) + (8 * ROUNDING) ** 2 * _mean_squares(lines)
    for count in counts:
        mismatch = _mean_squares(lines[..., -count:] - lines[..., :count])
        if not (mismatch > allowed).any():
            return count
    return 0


def _discontinuity(lines: Array) -> Discontinuity | None:
    """Find the most dominant one in lines (channels, lines, cells) that are closed to rings."""
    cells = lines.shape[-1]
    rings = np.concatenate([lines, lines[..., : max(DOMINANT)]], axis=-1)
    rounding = (64 * ROUNDING) ** 2 * _mean_squares(np.where(np.isnan(lines), 0, lines))
    found = []
    for order, threshold in DOMINANT.items():
        differences = np.diff(rings, order)[..., :cells]
        squares = np.square(np.where(np.isnan(differences), 0, differences)).mean(axis=1)
        for profile, least in zip(squares, rounding, strict=True):
            place = int(profile.argmax())
            top = profile[place]
            profile[np.arange(place + 1 - order, place + order) % cells] = 0  # its own stencils
            dominance = math.sqrt(top / max(profile.max(), least, np.finfo(float).tiny))
            if dominance > threshold:
                found.append(Discontinuity(place >= cells - order, dominance))
    best = max(found, key=lambda one: one.dominance, default=None)
    if best is not None and not best.at_edge:
        return best
    repeats = _count_copies(lines, range(1, min(MOST_REPEATED, cells - MIN_CELLS) + 1))
    if best is not None:
        return best._replace(repeats=repeats)
    if repeats:  # on a coarse grid, such copies cause no dominant kink
        with_copies, without = _roughness(lines), _roughness(lines[..., :-repeats])
        if (with_copies > SMOOTHER**2 * without + rounding).any():
            return Discontinuity(True, SMOOTHER, repeats)
    return None


def _roughness(lines: Array) -> Array:
    """Return each channel's mean square of the third differences across the edge."""
    seam = np.concatenate([lines[..., -3:], lines[..., :3]], axis=-1)
    return _mean_squares(np.nan_to_num(np.diff(seam, 3)))


def _mean_squares(lines: Array) -> Array:
    return np.asarray(np.square(lines).mean(axis=(1, 2)))
