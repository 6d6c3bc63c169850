"""Particle coordinates, and the assignment of particles to boxes by position."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np

from workflow.data.tiles import TilesError
from workflow.data.types import Array, Box, Domain, Unit, offsets_are_lengths
from workflow.errors import DataError
from workflow.streams.openpmd.boxes import BoxLayout
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.merged_reads import GROUP, fetch_merged
from workflow.streams.openpmd.schema import PATCHES

MAX_GAP = 2**14  # unwanted particles that are cheaper to transfer than another request
CHECKED = 8  # particles at each end of a patch that are compared with its box
SPOT_CHECKS = 1024  # particles of a frame that are compared with a trusted patch
SLACK = 1.0  # [cells] how far a particle may be outside its box before it has been exchanged


def position_paths(there: Collection[str], species: str, axis: str) -> list[str]:
    """Return the components that give a coordinate, or [] if it is unavailable."""
    axes = ["x", "y"] if axis == "r" and f"{species}/position/r" not in there else [axis]
    if not all(f"{species}/position/{a}" in there for a in axes):
        return []
    paths = [f"{species}/{record}/{a}" for a in axes for record in ("position", "positionOffset")]
    return [path for path in paths if path in there]


def position_m(
    arrays: Mapping[str, Array], units: Mapping[str, Unit], species: str, axis: str
) -> Array:
    """Return position + positionOffset [m], (n,) float64. The radius r is derived if needed."""
    paths = position_paths(arrays, species, axis)
    if not paths or not all(path in units for path in paths):
        there = [path for path in arrays if path.startswith(f"{species}/position/")]
        raise DataError(
            f"{species} has no position along {axis} with a unit; it has "
            f"{', '.join(there) or 'none'}. Leave {axis} out of 'position'."
        )
    if f"{species}/position/{axis}" not in arrays:
        return np.asarray(np.hypot(*(position_m(arrays, units, species, a) for a in "xy")))
    return np.asarray(sum(arrays[path].astype(np.float64) * units[path].si for path in paths))


def position_cells(
    arrays: Mapping[str, Array], units: Mapping[str, Unit], species: str, axis: str, domain: Domain
) -> Array | None:
    """Return a coordinate in the cells of `Box.offset`, (n,), or None if their size is unknown."""
    if axis not in domain.axes:
        return None
    i = domain.axes.index(axis)
    inside, whole = f"{species}/position/{axis}", f"{species}/positionOffset/{axis}"
    if {inside, whole} <= arrays.keys() & units.keys() and units[inside].si == units[whole].si:
        if domain.spacing_m:
            aligned = abs(domain.origin_m[i] / domain.spacing_m[i] - domain.first[i]) < 1e-2
            in_cells = aligned and math.isclose(units[whole].si, domain.spacing_m[i], rel_tol=1e-6)
        else:
            in_cells = _counts_cells(arrays, units, species, axis)
        if in_cells:  # exact, unlike a conversion to metres and back
            return np.asarray(arrays[inside].astype(np.float64) + arrays[whole])
    if not domain.spacing_m:
        return None
    metres = position_m(arrays, units, species, axis)
    return (metres - domain.origin_m[i]) / domain.spacing_m[i] + domain.first[i]


def finite_range(values: Array) -> tuple[float, float]:
    """Return the smallest and largest finite value, or (inf, -inf) if there is none."""
    finite = values[np.isfinite(values)]
    return float(finite.min(initial=np.inf)), float(finite.max(initial=-np.inf))


def with_ranges(box: Box, arrays: Mapping[str, Array], units: Mapping[str, Unit]) -> Box:
    """Add the range of a box's particles along the axes on which nothing else bounds it."""
    known, ranges = box.bounds_m, dict(box.ranges_m or {})
    located = [path.partition("/position/") for path in arrays if path in units]
    for axis in {axis for _, _, axis in located if axis} - known.keys():
        kinds = [kind for kind, _, other in located if other == axis]
        if axis in box.axes and _counts_cells(arrays, units, kinds[0], axis):
            continue
        if all(
            arrays[p].dtype.kind != "c" and p in units
            for k in kinds
            for p in position_paths(arrays, k, axis)
        ):
            with np.errstate(all="ignore"):
                ends = [finite_range(position_m(arrays, units, kind, axis)) for kind in kinds]
            ranges[axis] = finite_range(np.ravel(ends))
    return replace(box, ranges_m=ranges) if ranges else box


def _counts_cells(
    arrays: Mapping[str, Array], units: Mapping[str, Unit], species: str, axis: str
) -> bool:
    """Return whether positions count cells, when no mesh gives a cell size to compare with."""
    inside, whole = f"{species}/position/{axis}", f"{species}/positionOffset/{axis}"
    if whole not in arrays or whole not in units or units[inside].si != units[whole].si:
        return False
    offsets = arrays[whole]
    placeholder = offsets.size and not any(offsets.strides) and not offsets[0]  # a constant zero
    return not placeholder and not offsets_are_lengths(offsets)


class ParticleLocator:
    """Finds the particles of each box or tile of one iteration. Positions are read on demand."""

    def __init__(self, contents: Contents, layout: BoxLayout) -> None:
        self._contents, self._layout = contents, layout
        self._domain = layout.boxes[0].domain
        self._there = {c for components in contents.records.values() for c in components}
        self._members: dict[tuple[str, tuple[tuple[str, int], ...]], list[Array] | None] = {}
        self._ranges: dict[str, tuple[float, float]] = {}  # of axes tiled without a grid [m]

    def members(self, species: str, box: Box) -> Array | None:
        """Return the ascending indices of a box's particles, or None to use the writer's chunk.

        Raises:
            DataError: A tile needs a position that the species does not have.
        """
        tiles = tuple((axis, count) for axis, _, count in box.tile)
        if (species, tiles) not in self._members:
            owner = self._tile_of(species, tiles) if tiles else self._box_of(species)
            count = math.prod(n for _, n in tiles) if tiles else len(self._layout.boxes)
            self._members[species, tiles] = None if owner is None else _grouped(owner, count)
        found = self._members[species, tiles]
        return None if found is None else found[box.index]

    def bounds_m(self, box: Box) -> dict[str, tuple[float, float]]:
        """Return a tile's edges along the axes that were divided without a grid."""
        return {
            axis: (low + (high - low) * i / count, low + (high - low) * (i + 1) / count)
            for axis, i, count in box.tile
            if axis in self._ranges
            for low, high in [self._ranges[axis]]
        }

    def gather(self, components: Sequence[str], indices: Array) -> dict[str, Array]:
        """Read components at the given particle indices, in one transfer of few ranges."""
        contents = self._contents
        ordered = np.sort(indices, kind="stable")
        runs = np.split(ordered, np.flatnonzero(np.diff(ordered) > MAX_GAP) + 1)
        parts = [(int(r[0]), int(r[-1] - r[0]) + 1) for r in runs if len(r)] or [(0, 0)]
        starts, lengths = np.array(parts).T
        run = np.searchsorted(starts, indices, side="right") - 1
        places = indices - (starts - np.cumsum(lengths) + lengths)[run]
        return {
            c: array[: len(indices)] if c in contents.constants else array[places]
            for c, array in self._fetch(components, parts).items()
        }

    def _fetch(self, components: Sequence[str], parts: list[tuple[int, int]]) -> dict[str, Array]:
        contents = self._contents
        stored = [c for c in components if c not in contents.constants]
        for c in stored:
            if contents.shape(c) != (count := contents.count(c.split("/")[0]),):
                raise DataError(f"{c} has {contents.shape(c)[0]} values, for {count} particles")
        wanted = [(contents.full(c), ((s,), (n,))) for c in stored for s, n in parts]
        many = len(self._layout.boxes) >= GROUP
        got = iter(fetch_merged(contents.step, wanted) if many else contents.step.fetch(wanted))
        return {
            c: np.concatenate([next(got) for _ in parts])
            if c in stored
            else np.broadcast_to(contents.constants[c], (sum(n for _, n in parts),))
            for c in components
        }

    def _positions(
        self, species: str, axis: str, parts: list[tuple[int, int]] | None = None
    ) -> tuple[dict[str, Array], dict[str, Unit]]:
        paths = position_paths(self._there, species, axis)
        arrays = self._fetch(paths, parts or [(0, self._contents.count(species))])
        return arrays, {path: self._contents.unit(path) for path in paths}

    # ------------------------------------------------------------ the writer's boxes

    def _box_of(self, species: str) -> Array | None:
        """Return each particle's box, or None if the chunks are right or cannot be checked."""
        domain, boxes, contents = self._domain, self._layout.boxes, self._contents
        if len(boxes) == 1 or domain is None or not contents.count(species):
            return None
        patched = species in self._layout.patched
        has_positions = all(position_paths(self._there, species, a) for a in domain.axes)
        if not domain.spacing_m or not has_positions:
            if not patched:
                self._unchecked(species, "its positions or the cell size are unknown")
            return None
        if patched and self._patches_hold(species, domain):
            return None
        cells = self._cells(species, domain)
        outside = ~(_distance(cells, domain.first, domain.shape) <= SLACK)
        if outside.mean() > 0.5:
            self._unchecked(species, "most of its particles lie outside the mesh")
            return None
        self._report_outside(species, outside)
        # Only the particles that are not in the box of their chunk need a search.
        owner = np.full(cells.shape[1], -1)
        for box, (start, n) in zip(boxes, self._layout.parts.get(species, ()), strict=False):
            chunk = slice(start, start + n)
            owner[chunk][_distance(cells[:, chunk], box.offset, box.extent) <= 0] = box.index
        stray = np.flatnonzero(owner < 0)
        if not len(stray):
            return None
        cells = np.floor(cells[:, stray]) + 0.5
        owner[stray] = _containing_box(cells, boxes)
        left = owner[stray] < 0
        stray, cells, nearest = stray[left], cells[:, left], np.full(left.sum(), np.inf)
        for box in boxes:
            distance = _distance(cells, box.offset, box.extent)
            owner[stray[distance < nearest]] = box.index
            nearest = np.minimum(nearest, distance)
        owner[owner < 0] = 0  # the position is not finite
        return owner

    def _cells(
        self, species: str, domain: Domain, parts: list[tuple[int, int]] | None = None
    ) -> Array:
        return np.array(
            [
                position_cells(*self._positions(species, axis, parts), species, axis, domain)
                for axis in domain.axes
            ]
        )

    def _patches_hold(self, species: str, domain: Domain) -> bool:
        """Compare a few particles of each patch with its box. PIConGPU's patches are trusted."""
        if self._is_trusted():
            return True
        ends = [
            (box, (first, min(n, CHECKED)))
            for box, (start, n) in zip(self._layout.boxes, self._layout.parts[species], strict=True)
            for first in (start, start + max(n - CHECKED, 0))
            if n
        ]
        cells = self._cells(species, domain, [part for _, part in ends])
        pieces = np.split(cells, np.cumsum([n for _, (_, n) in ends])[:-1], axis=1)
        for (box, _), piece in zip(ends, pieces, strict=True):
            if (_distance(piece, box.offset, box.extent) > SLACK).any():
                self._contents.notice(
                    f"misplaced {species}",
                    f"the {PATCHES} of {species} contradict its positions.",
                )
                return False
        return True

    def _is_trusted(self) -> bool:
        return self._contents.step.attribute("/picongpuIOVersionMajor") is not None

    def check_patch(self, box: Box, arrays: Mapping[str, Array], units: Mapping[str, Unit]) -> None:
        """Warn if particles that were read as a box's patch lie outside it. Transfers nothing.

        They cannot be reassigned any more, because other readers may have the other boxes.
        """
        for species in () if box.tile else self._layout.patched:
            if self._members.get((species, ())) is not None:
                continue  # assigned by position
            for axis, first, size in zip(box.axes, box.offset, box.extent, strict=False):
                cells = self._cells_read(species, axis, arrays, units)
                if cells is None:
                    continue
                low, high = finite_range(cells)
                if low < first - SLACK or high > first + size + SLACK:
                    self._contents.notice(
                        f"strays {species}",
                        f"the {PATCHES} of {species} contradict its positions: box {box.index} "
                        f"spans cells {first} to {first + size} along {axis}, but has particles "
                        f"from {low:.4g} to {high:.4g}. Set source.tiles to assign them by "
                        "position, or correct the writer.",
                    )
                    break

    def _cells_read(
        self, species: str, axis: str, arrays: Mapping[str, Array], units: Mapping[str, Unit]
    ) -> Array | None:
        """Return a coordinate of a frame's particles in its patch's unit, or None if unknown."""
        contents, paths = self._contents, position_paths(self._there, species, axis)
        usable = all(path in arrays and arrays[path].dtype.kind != "c" for path in paths)
        if not paths or not usable or self._domain is None:
            return None
        trusted = self._is_trusted()
        stride = len(arrays[paths[0]]) // SPOT_CHECKS + 1 if trusted else 1
        chosen = {path: arrays[path][::stride] for path in paths}
        with np.errstate(all="ignore"):
            cells = position_cells(chosen, units, species, axis, self._domain)
            if cells is not None or trusted:
                return cells
            folder = f"{contents.base}{contents.particles_path}{species}/{PATCHES}"
            unit_m = contents.number(f"{folder}/offset/{axis}/unitSI", 1.0)
            return position_m(chosen, units, species, axis) / unit_m

    def _unchecked(self, species: str, why: str) -> None:
        self._contents.notice(
            f"unchecked {species}",
            f"chunks of {species} are paired with boxes in the order written, which cannot be "
            f"verified because {why}.",
        )

    def _report_outside(self, species: str, outside: Array) -> None:
        if outside.any():
            self._contents.notice(
                f"outside {species}",
                f"{outside.sum()} of {outside.size} particles of {species} are not on the grid "
                "and are assigned to the nearest box.",
            )

    # ------------------------------------------------------------ tiles

    def _tile_of(self, species: str, tiles: Sequence[tuple[str, int]]) -> Array:
        owner, domain = np.zeros(self._contents.count(species), np.int64), self._domain
        for axis, count in reversed(tiles):
            if count == 1 or not len(owner):
                continue
            arrays, units = self._positions(species, axis)
            if not arrays:
                there = ", ".join(self._contents.records.get(f"{species}/position", ["none"]))
                raise TilesError(
                    f"source.tiles: {species} has no position along {axis}; it has {there}"
                )
            values = position_cells(arrays, units, species, axis, domain) if domain else None
            if domain is not None and values is not None:
                edges = np.array(domain.edges(axis, count), np.float64)
                inside = (values >= edges[0] - SLACK) & (values <= edges[-1] + SLACK)
                self._report_outside(species, ~inside)
            else:
                values = position_m(arrays, units, species, axis)
                edges = np.linspace(*self._range(axis), count + 1)
            owner = owner * count + np.searchsorted(edges[1:-1], values, side="right")
        return owner

    def _range(self, axis: str) -> tuple[float, float]:
        """Return the range of all species' positions [m], so that they share their tiles."""
        if axis not in self._ranges:
            ends = [
                finite_range(position_m(*self._positions(kind, axis), kind, axis))
                for kind in self._contents.species()
                if position_paths(self._there, kind, axis)
            ]
            low, high = finite_range(np.ravel(ends))
            if not low < high:
                raise DataError(f"source.tiles: the particles have no extent along {axis}")
            self._ranges[axis] = low, high
        return self._ranges[axis]


def _containing_box(cells: Array, boxes: Sequence[Box]) -> Array:
    """Return the index of the box that contains each point (axes, n), or -1."""
    corners = np.array([(box.offset, np.add(box.offset, box.extent)) for box in boxes])
    edges = [np.unique(corners[..., axis]) for axis in range(len(cells))]
    table = np.full([len(along) + 1 for along in edges], -1)
    for box, ends in zip(boxes, corners, strict=True):
        spans = (np.searchsorted(along, ends[:, axis]) + 1 for axis, along in enumerate(edges))
        table[tuple(slice(*span) for span in spans)] = box.index
    return np.asarray(table[tuple(map(np.searchsorted, edges, cells))])


def _distance(cells: Array, offset: Sequence[int], extent: Sequence[int]) -> Array:
    """Return how far points (axes, n) are outside a box, summed over the axes [cells]."""
    low = np.array(offset)[:, None]
    return np.asarray(np.abs(cells - np.clip(cells, low, low + np.array(extent)[:, None])).sum(0))


def _grouped(owner: Array, count: int) -> list[Array]:
    order = np.argsort(owner.astype(np.min_scalar_type(count)), kind="stable")  # a radix sort
    return np.split(order, np.cumsum(np.bincount(owner, minlength=count))[:-1])
