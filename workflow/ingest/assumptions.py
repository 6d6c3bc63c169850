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
    moments_of,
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
        moments: The weight of the valid cells, their mean and their mean square.
        projection: See `workflow.ingest.sketches`.
    """

    moments: Array
    projection: Array


class Evidence(NamedTuple):
    """What one box of one output shows, on so many `axes`. The last two are by axis."""

    box: Box
    axes: int
    integrals: Integrals | None
    discontinuities: dict[int, Discontinuity]
    uncopied: list[int]


@dataclass(frozen=True, kw_only=True)
class Assumptions:
    """The network's `periodic`, the settings of `Supervised`, and the layout's static inputs."""

    periodic: bool | Sequence[bool] = False
    conserved: Sequence[int] = ()
    repeated: Sequence[int] = ()
    cell_sizes: CellSizes = ()
    static: Sequence[str] = ()

    @np.errstate(all="ignore")
    def evidence(self, made: Sample | Frame) -> Evidence | None:
        """Measure a sample, or a frame that awaits its time window, if it has predicted fields."""
        if not (np.any(self.periodic) or self.conserved or any(self.repeated)):
            return None
        stored = made.arrays.get(NOW, made.arrays.get(TARGET))
        if stored is None or not self._fits(stored):
            return None
        counts = enumerate(self.repeated)
        uncopied = [i for i, n in counts if n and not _count_copies(lines_along(stored, i), [n])]
        field = without_repeats(stored, self.repeated)
        found = {}
        for axis, wraps in enumerate(np.resize(self.periodic, field.ndim - 1)):
            if wraps and field.shape[1 + axis] >= MIN_CELLS:
                found[axis] = _discontinuity(lines_along(field, axis))
        discontinuities = {axis: one for axis, one in found.items() if one is not None}
        return Evidence(made.box, field.ndim - 1, self._integrals(field), discontinuities, uncopied)

    def _fits(self, field: Array) -> bool:
        """The model reports settings that do not suit its arrays."""
        lengths = {len(self.repeated), len(self.cell_sizes)}
        lengths.add(0 if isinstance(self.periodic, bool) else len(self.periodic))
        has_axes = lengths <= {0, field.ndim - 1}
        return field.ndim > 1 and has_axes and max(self.conserved, default=0) < len(field)

    def _integrals(self, field: Array) -> Integrals | None:
        if not self.conserved:
            return None
        moments = [moments_of(field[channel], self.cell_sizes) for channel in self.conserved]
        return Integrals(np.array(moments), projection_of(field)[[*self.conserved]])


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
