"""What a config assumes about the fields, and what one output shows of that.

`init` infers these settings from a short sample. A reader measures each output, because it may be
the only process with its values. Of a part of the domain, it returns the sums and the pieces of
some lines, which the driver joins. `workflow.ingest.assumption_check` judges the measurements.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from transforms import meshes
from transforms.invalid_cells import inspect_fields
from workflow.data.abilities.patches import is_part
from workflow.data.protocols import Transform
from workflow.data.types import Array, Box, Frame, Sample
from workflow.data.windows.steps import INPUT, TARGET
from workflow.data.windows.tracks import NOW
from workflow.errors import DataError
from workflow.ingest.cell_check import CellAssumptions, CellEvidence
from workflow.scoring.domain import (
    MIN_CELLS,
    MOST_REPEATED,
    ROUNDING,
    CellSizes,
    axis_name,
    line_starts,
    lines_along,
    sums_of,
    weights_along_axes,
)

# The factor by which a discontinuity exceeds the differences everywhere else, by their order. The
# first shows a jump. The third also shows a kink, but a thin layer reaches a factor of ten there.
DOMINANT = {1: 3.0, 3: 20.0}
SMOOTHER = 3.0  # an edge must become so much by the removal of copies, if nothing else shows them
COPIED = 0.05  # of the difference between neighbours, beyond which a cell is no copy of another
JOINED_LINES = 32  # along each axis of a domain that is read in parts


class Discontinuity(NamedTuple):
    """One that lies across the edge of an axis or inside it, and its size over any other one's."""

    at_edge: bool
    dominance: float
    repeats: int = 0  # the cells at the end that would explain it, as copies of the first ones


class LinePieces(NamedTuple):
    """What a part of the domain has of the lines along one axis.

    Attributes:
        lines: Their numbers.
        cells: The place of the part along the axis.
        length: That of the axis.
        values: (channels, lines, cells).
    """

    lines: Array
    cells: slice
    length: int
    values: Array


class Evidence(NamedTuple):
    """What one box of one output shows, on so many `axes`.

    Attributes:
        sums: The `sums_of` each conserved channel, if they are known.
        discontinuities: The most dominant one, or None, along each axis that was examined.
        uncopied: The axes whose repeated cells are no copies.
        pieces: By axis. A part of the domain has these in place of the last two.
        cells: What it shows of the bounds and the sums.
    """

    box: Box
    axes: int
    sums: Array | None
    discontinuities: Mapping[int, Discontinuity | None]
    uncopied: Sequence[int]
    pieces: Mapping[int, LinePieces]
    cells: CellEvidence | None = None


class _Place(NamedTuple):
    """Where a field lies in the grid that the model sees."""

    grid: Sequence[int]
    cells: Sequence[slice]


@dataclass(frozen=True, kw_only=True)
class Assumptions:
    """The network's `periodic`, the settings of `Supervised`, and the layout's static inputs.

    Attributes:
        of_domain: Whether they are about the whole domain, and not about each box.
        records: The predicted ones, if the chain has a `NextStep`.
        resampling: The stages after it that change the grid.
        is_table: Whether a sample has both ends of its step.
    """

    periodic: bool | Sequence[bool] = False
    conserved: Sequence[int] = ()
    repeated: Sequence[int] = ()
    cell_sizes: CellSizes = ()
    static: Sequence[str] = ()
    of_domain: bool = False
    records: Sequence[str] = ()
    resampling: Sequence[Transform] = ()
    cells: CellAssumptions = dataclasses.field(default_factory=CellAssumptions)
    is_table: bool = False

    @property
    def needs_values(self) -> bool:
        """Whether any of them is checked on the values of the predicted fields."""
        return bool(np.any(self.periodic) or self.conserved or any(self.repeated) or self.cells)

    def joins(self, box: Box) -> bool:
        """Return whether a box is judged only together with the other parts of its domain."""
        return self.needs_values and self.of_domain and is_part(box)

    def wrapped_axes(self, axes: int) -> list[int]:
        """Return those of so many axes that are periodic, or have repeated cells."""
        flags = np.resize(self.periodic, axes) | np.array(self.repeated or 0, bool)
        return [*map(int, np.flatnonzero(flags))]

    @np.errstate(all="ignore")
    def evidence(self, made: Sample | Frame) -> Evidence | None:
        """Measure a sample, or a frame that awaits its time window, if it has predicted fields."""
        field = self._predicted(made) if self.needs_values else None
        if field is None or not self._fits(field):
            return None
        start = made.arrays[INPUT][: len(field)] if self.is_table else None
        return self._of_grid(made.box, field)._replace(cells=self.cells.evidence(field, start))

    def _of_grid(self, box: Box, field: Array) -> Evidence:
        axes = field.ndim - 1
        wrapped = self.wrapped_axes(axes)
        if not self.joins(box):
            sums = self._sums(field, _Place(field.shape[1:], [slice(None)] * axes))
            return self._judged(box, axes, sums, {i: lines_along(field, i) for i in wrapped})
        place = _place_of(box, field.shape[1:])
        pieces = {i: _pieces(field, place, i) for i in wrapped} if place else {}
        return Evidence(box, axes, self._sums(field, place), {}, (), pieces)

    @np.errstate(all="ignore")
    def joined(self, parts: Sequence[Evidence]) -> Evidence:
        """Return what some parts of one output show of their domain."""
        box, axes = parts[0].box, parts[0].axes
        assert box.domain is not None
        summed = [part for part in parts if part.sums is not None]
        sums = None
        if sum(math.prod(part.box.extent) for part in summed) == math.prod(box.domain.shape):
            sums = np.array([part.sums for part in summed]).sum(axis=0)
        lines = {}
        for axis in self.wrapped_axes(axes):
            pieces = [part.pieces[axis] for part in parts if axis in part.pieces]
            if pieces and (whole := _whole_lines(pieces)).size:
                lines[axis] = whole
        return self._judged(box, axes, sums, lines)

    def _predicted(self, made: Sample | Frame) -> Array | None:
        """Return the predicted fields, on the grid of the model."""
        field = made.arrays.get(NOW, made.arrays.get(TARGET))
        if isinstance(made, Sample) or not self.records:
            return field
        if field is None:
            try:
                made = inspect_fields(made, meshes.components(made, self.records))
            except DataError:  # it has only given fields
                return None
            field = meshes.narrowed(meshes.parts(made, self.records))
        for stage in self.resampling:
            changed = stage.apply(replace(made, arrays={TARGET: field}), np.random.default_rng(0))
            assert isinstance(changed, Frame)
            field = changed.arrays[TARGET]
        return field

    def _fits(self, field: Array) -> bool:
        """The model reports settings that do not suit its arrays."""
        lengths = {len(self.repeated), len(self.cell_sizes)}
        lengths.add(0 if isinstance(self.periodic, bool) else len(self.periodic))
        has_axes = lengths <= {0, field.ndim - 1}
        return field.ndim > 1 and has_axes and max(self.conserved, default=0) < len(field)

    def _sums(self, field: Array, place: _Place | None) -> Array | None:
        is_weighted = any(self.cell_sizes) or any(self.repeated)
        if not self.conserved or (is_weighted and place is None):
            return None
        vectors = [*map(np.ones, field.shape[1:])]
        if is_weighted and place is not None:
            weights = weights_along_axes(self.cell_sizes, self.repeated, place.grid)
            vectors = [vector[own] for vector, own in zip(weights, place.cells, strict=True)]
        return np.array([sums_of(field[channel], vectors) for channel in self.conserved])

    def _judged(
        self, box: Box, axes: int, sums: Array | None, lines: Mapping[int, Array]
    ) -> Evidence:
        """Examine lines (channels, lines, cells) that span their axes."""
        periodic, repeated = np.resize(self.periodic, axes), self.repeated or [0] * axes
        discontinuities, uncopied = {}, []
        for axis, stored in lines.items():
            count = repeated[axis]
            if count and not _count_copies(stored, [count]):
                uncopied.append(axis)
            distinct = stored[..., : -count or None]
            has_seam = periodic[axis] and distinct.shape[-1] >= MIN_CELLS
            discontinuities[axis] = _discontinuity(distinct) if has_seam else None
        return Evidence(box, axes, sums, discontinuities, uncopied, {})


def _place_of(box: Box, shape: Sequence[int]) -> _Place | None:
    """Place a box's field, unless a transform has changed its size by no uniform factor."""
    if len(shape) != len(box.extent):
        return None
    grid, cells = [], []
    for axis, length in enumerate(shape):
        low, high, size = box.spans[axis_name(axis, len(shape), box.axes)]
        assert size is not None
        (first, whole), rests = np.divmod([low * length, size * length], high - low)
        if rests.any():
            return None
        grid.append(int(whole))
        cells.append(slice(int(first), int(first) + length))
    return _Place(grid, cells)


def _pieces(field: Array, place: _Place, axis: int) -> LinePieces:
    starts = line_starts(place.grid, axis, JOINED_LINES).T - [own.start for own in place.cells]
    starts[:, axis] = 0
    lines = np.flatnonzero(((starts >= 0) & (starts < field.shape[1:])).all(axis=1))
    values = field[..., None].swapaxes(1 + axis, -1)[:, *starts[lines].T]
    return LinePieces(lines, place.cells[axis], place.grid[axis], values)


def _whole_lines(pieces: Sequence[LinePieces]) -> Array:
    """Return the lines that these pieces cover from end to end."""
    channels, length = len(pieces[0].values), pieces[0].length
    lines = np.empty((channels, JOINED_LINES, length))
    is_filled = np.zeros((JOINED_LINES, length), bool)
    for piece in pieces:
        if (len(piece.values), piece.length) == (channels, length):
            lines[:, piece.lines, piece.cells] = piece.values
            is_filled[piece.lines, piece.cells] = True
    return lines[:, is_filled.all(axis=1)]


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
