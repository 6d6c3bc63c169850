"""Mesh geometry, the selection of each box's cells, and a check of particle positions.

Boxes use the axis order x, y(, z) and frame arrays use (z,) y, x. Meshes whose axisLabels give
another order are transposed. With dataOrder "F", the attributes are in reverse order and the array
is unchanged.

`check_positions` warns about particles outside the mesh. Before IO version 2.0, PIConGPU wrote
positionOffset relative to the moving window, sometimes incorrectly, so particles appear to leave
the mesh once the window moves.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np

from workflow.data.contract.off_grid import are_indices
from workflow.data.tiles import TilesError
from workflow.data.types import Array, Box, Dimension, Domain, Grid, Unit
from workflow.errors import DataError
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.schema import AXES, ID_PROVIDER, OFF_GRID, RANK
from workflow.streams.openpmd.step import Span, read_attribute

REFINED = re.compile(r"_lvl[1-9]\d*$")  # suffix of the meshes of finer levels
WRONG_BEFORE = 2  # major IO version of PIConGPU
SLACK = 1e-3  # cells: single precision rounds a particle at the border into the next cell


@dataclass(frozen=True, kw_only=True)
class Lattice:
    """The geometry of a mesh in frame order, (z, y, x) or (z, r); `turn` maps it to storage."""

    axes: tuple[str, ...]
    shape: tuple[int, ...]
    spacing: tuple[float, ...]  # in units of gridUnitSI
    offset: tuple[float, ...]  # of the first cell, likewise
    unit_m: float  # [m]
    turn: tuple[int, ...]  # axes of the stored array, in the order z, y, x
    modes: tuple[int, ...] = ()  # length of the leading axis of a thetaMode mesh
    measured: bool = True  # False if the spacing is only a placeholder

    @cached_property
    def size(self) -> tuple[int, float, int]:
        """Sort key (dimensions, volume, cells). The largest mesh is the simulation grid."""
        return len(self.shape), float(f"{self.volume:.3g}"), math.prod(self.shape)

    @property
    def volume(self) -> float:
        """Covered volume in m^dimensions, or 0 if unknown."""
        volume = math.prod(
            n * s * self.unit_m for n, s in zip(self.shape, self.spacing, strict=True)
        )
        return volume if self.measured and 0 < volume < math.inf else 0.0

    @cached_property
    def corner(self) -> tuple[int, ...]:
        """First cell in the full grid; nonzero for a subrange or a shifted origin."""
        if not all(0 < s < np.inf for s in self.spacing) or not np.isfinite(self.offset).all():
            return (0,) * len(self.shape)
        return tuple(int(n) for n in np.rint(np.array(self.offset) / self.spacing))

    def grid(self) -> Grid:
        """Return the Grid in x, y(, z) order, with spacing in metres."""
        spacing = np.array(self.spacing[::-1]) * self.unit_m
        return Grid(shape=self.shape[::-1], spacing_m=tuple(spacing.tolist()))

    def domain(self) -> Domain:
        """Return the cells of this mesh as a Domain."""
        known = self.volume and min(self.spacing) > 0 and np.isfinite(self.offset).all()
        return Domain(
            axes=self.axes[::-1],
            first=self.corner[::-1],
            shape=self.shape[::-1],
            origin_m=tuple(o * self.unit_m for o in self.offset[::-1]) if known else (),
            spacing_m=self.grid().spacing_m if known else (),
        )

    def span(self, start: Sequence[int], count: Sequence[int]) -> Span:
        """Return the stored selection, with all modes, of cells given in frame order."""
        return (0,) * len(self.modes) + self.stored(start), self.modes + self.stored(count)

    def stored(self, spans: Sequence[int]) -> tuple[int, ...]:
        """Reorder per-axis values from z, y, x to storage order."""
        out = [0] * len(spans)
        for place, axis in enumerate(self.turn):
            out[axis] = int(spans[place])
        return tuple(out)

    def turned(self, array: Array) -> Array:
        """Transpose a stored array to z, y, x order. Azimuthal modes stay as stored."""
        if self.modes or self.turn == tuple(range(len(self.turn))):
            return array
        return np.ascontiguousarray(array.transpose(self.turn))


class Meshes:
    """The meshes of one iteration.

    Args:
        contents: Its records.
        main_box: Any box of the main stream, if these boxes divide a secondary stream's meshes.
    """

    def __init__(self, contents: Contents, main_box: Box | None = None) -> None:
        self.contents = contents
        self._is_joined = main_box is not None
        self._main_spacing_m: tuple[float, ...] = ()
        self._lattices: dict[str, Lattice | None] = {}
        self._sharing: dict[str, tuple[bool, bool]] = {}  # `is_divided` and `is_per_box`
        self._volume: float | None = None  # volume of the domain that the boxes partition
        if main_box and main_box.domain and main_box.domain.spacing_m:
            self._main_spacing_m = main_box.domain.spacing_m
            self._volume = math.prod(main_box.domain.shape) * math.prod(self._main_spacing_m)

    def lattice(self, component: str) -> Lattice | None:
        """Return a component's geometry, or None if it is not on a spatial grid."""
        if component not in self._lattices:
            self._lattices[component] = _lattice_of(self.contents, component)
        return self._lattices[component]

    def first(self, mesh: str) -> tuple[str, Lattice | None]:
        """Return a mesh's first component and its geometry."""
        component = self.contents.records[mesh][0]
        return component, self.lattice(component)

    def on_grid(self) -> list[tuple[str, Lattice]]:
        """Return each spatial mesh's first component and geometry, largest base level first."""
        found = [self.first(mesh) for mesh in sorted(self.contents.meshes)]
        return sorted(
            ((component, lattice) for component, lattice in found if lattice is not None),
            key=lambda candidate: (
                candidate[1].measured,
                not REFINED.search(candidate[0].split("/")[0]),
                candidate[1].size,
            ),
            reverse=True,
        )

    def other_grids(self, components: Sequence[str]) -> dict[str, tuple[Dimension, ...]]:
        """Return the dimensions of the meshes, if some of them are coarser than others."""
        grids = {
            c.partition("/")[0]: self.lattice(c) for c in components if self.contents.is_mesh(c)
        }
        lattices = [grid for grid in grids.values() if grid]
        if len({grid.spacing for grid in lattices}) < 2 and all(map(self._is_like_main, lattices)):
            return {}
        return {mesh: grid.domain().dimensions() for mesh, grid in grids.items() if grid}

    def _is_like_main(self, lattice: Lattice) -> bool:
        if not self._main_spacing_m:
            return True
        pairs = zip(lattice.domain().spacing_m, self._main_spacing_m, strict=False)
        return all(math.isclose(own, main, rel_tol=SLACK) for own, main in pairs)

    def is_divided(
        self, lattice: Lattice, boxes: Sequence[Box], axes: tuple[str, ...] | None
    ) -> bool:
        """Return whether the boxes partition a mesh.

        Volume is compared too, because a refined subregion can have as many cells as the domain.
        """
        if not is_partitioned(lattice, boxes, axes):
            return False
        if self._volume is None:
            found = [self.first(mesh)[1] for mesh in self.contents.meshes]
            self._volume = max(
                (
                    candidate.volume
                    for candidate in found
                    if candidate and is_partitioned(candidate, boxes, axes)
                ),
                default=0.0,
            )
        return lattice.volume > 0.99 * self._volume or not lattice.volume

    def part(
        self, component: str, box: Box, boxes: Sequence[Box], axes: tuple[str, ...] | None
    ) -> tuple[Span, Lattice | bool]:
        """Select the region of a mesh component to read for one of the iteration's `boxes`.

        Returns:
            The span and its conversion: the Lattice for a partitioned mesh, True for one row of a
                per-rank mesh, or False for an array shared by all boxes.

        Raises:
            DataError: The box starts outside the mesh.
        """
        shape = self.contents.shape(component)
        lattice = self.lattice(component)
        if lattice is None and any(
            map(are_indices, self.contents.dimensions([component]).values())
        ):
            return ((0,) * len(shape), shape), False
        if component not in self._sharing:  # both tests look at every box
            divided = lattice is not None and self.is_divided(lattice, boxes, axes)
            per_box = not divided and is_per_box(self.contents, component, boxes)
            self._sharing[component] = divided, per_box
        divided, per_box = self._sharing[component]
        if lattice is not None and divided:
            start = [b - c for b, c in zip(box.offset[::-1], lattice.corner, strict=True)]
            if min(start) < 0:
                raise DataError(f"{component} begins at cell {lattice.corner[::-1]}, after the box")
            return lattice.span(start, box.extent[::-1]), lattice
        if lattice is not None and (span := _same_region(lattice, box)) is not None:
            return span, lattice
        mesh = component.split("/")[0]
        if per_box or (self._is_joined and OFF_GRID.get(mesh, ("",))[0] == RANK):
            return _row(component, shape, box, len(boxes)), True
        if (len(boxes) > 1 or box.tile) and mesh not in OFF_GRID:
            self.contents.notice(
                f"shared {mesh}",
                f"every box gets all of {mesh}, as stored, because its axisLabels, gridSpacing and "
                "gridGlobalOffset do not describe the region that the boxes divide.",
            )
        return ((0,) * len(shape), shape), False


def _row(component: str, shape: tuple[int, ...], box: Box, boxes: int) -> Span:
    """Return a box's row of a mesh that has one for each rank, or one for all."""
    if box.tile:
        raise TilesError(
            f"{component} has one row per rank and cannot be tiled. Remove source.tiles."
        )
    if shape[0] not in (1, boxes):
        raise DataError(
            f"no matching box: {component} has {shape[0]} rows, but the main stream {boxes} boxes"
        )
    return (box.index % shape[0], *(0,) * (len(shape) - 1)), (1, *shape[1:])


def _same_region(lattice: Lattice, box: Box) -> Span | None:
    """Return a box's cells of a finer, coarser or staggered mesh that spans the same domain."""
    own, domain = lattice.domain(), box.domain
    if domain is None or own.axes != domain.axes or not (own.spacing_m and domain.spacing_m):
        return None
    start, count = [], []
    for i, cells in enumerate(own.shape):
        ratio = domain.spacing_m[i] / own.spacing_m[i]
        shift = (domain.origin_m[i] - own.origin_m[i]) / own.spacing_m[i]
        if max(abs(shift), abs(shift + domain.shape[i] * ratio - cells)) > 1 + SLACK:
            return None
        low, outer = box.offset[i] - domain.first[i], {0: 0, domain.shape[i]: cells}
        first, last = (
            outer.get(edge, min(max(math.floor(shift + edge * ratio + 0.5 - SLACK), 0), cells))
            for edge in (low, low + box.extent[i])
        )
        start.append(first)
        count.append(last - first)
    return lattice.span(start[::-1], count[::-1])


def _lattice_of(contents: Contents, component: str) -> Lattice | None:
    mesh = component.split("/")[0]
    path = contents.record(component)
    shape = contents.shape(component)
    geometry = contents.step.attribute(f"{path}/geometry")
    spacing, offset = (contents.vector(f"{path}/{n}") for n in ("gridSpacing", "gridGlobalOffset"))
    if mesh in OFF_GRID or geometry not in (None, "", "cartesian", "thetaMode") or not shape:
        return None
    labels = read_attribute(contents.step, f"{path}/axisLabels")
    labels = labels if isinstance(labels, list) else []
    modes: tuple[int, ...] = ()
    if geometry == "thetaMode":
        if len(shape) != 3 or sorted(labels[-2:]) != ["r", "z"]:
            return None
        modes, shape = shape[:1], shape[1:]
        labels, spacing, offset = labels[-2:], spacing[-2:], offset[-2:]
    if not spacing[len(shape) :].any():  # Smilei pads it with zeros
        spacing = spacing[: len(shape)]
    if len(spacing) != len(shape) and (len(spacing) > 1 or len(labels) != len(shape)):
        return None
    names = labels if modes else _labels(contents, path, len(shape))
    if names is None:
        return None
    measured = len(spacing) == len(shape) or spacing.tolist() not in ([], [1.0])
    if len(spacing) != len(shape):  # openPMD-api's default is [1] for any number of axes
        contents.notice(
            "gridSpacing",
            f"{path}/gridSpacing should have {len(shape)} values, got {spacing.tolist()}; "
            + ("using it for every axis." if measured else "the cell size is unknown."),
        )
        spacing = np.full(len(shape), spacing[0] if measured else 1.0)
    if len(offset) != len(shape):
        offset = np.full(len(shape), offset[0] if len(offset) == 1 else 0.0)
    unit_m, units = (
        contents.number(f"{path}/gridUnitSI", 1.0),
        contents.vector(f"{path}/gridUnitSI"),
    )
    if len(units) == len(shape) and unit_m:  # openPMD 2.0 has one unit per axis
        spacing, offset = spacing * (units / unit_m), offset * (units / unit_m)
    if contents.step.attribute(f"{path}/dataOrder") == "F":
        names, spacing, offset = names[::-1], spacing[::-1], offset[::-1]
    turn = tuple(sorted(range(len(names)), key=lambda i: names[i], reverse=True))
    return Lattice(
        axes=tuple(names[i] for i in turn),
        shape=tuple(shape[i] for i in turn),
        spacing=tuple(float(spacing[i]) for i in turn),
        offset=tuple(float(offset[i]) for i in turn),
        unit_m=unit_m,
        turn=turn,
        modes=modes,
        measured=measured,
    )


def _labels(contents: Contents, path: str, dimensions: int) -> list[str] | None:
    """Return the axis labels (z, y, x if missing), or None if they are not Cartesian."""
    labels = read_attribute(contents.step, f"{path}/axisLabels")
    names = [labels] if isinstance(labels, str) else labels
    is_list = isinstance(names, list) and all(isinstance(n, str) for n in names)
    if is_list and len(names) == dimensions and all(names):
        known = len(set(names)) == dimensions and set(names) <= set(AXES)
        return list(names) if known else None
    if dimensions > len(AXES):
        return None
    usual = list(AXES[:dimensions])[::-1]
    contents.notice(
        "axisLabels",
        f"{path}/axisLabels should have {dimensions} names, got {labels!r}; assuming "
        f"{', '.join(usual)}. SST loses string lists unless the writer sets MarshalMethod: BP.",
    )
    order = contents.step.attribute(f"{path}/dataOrder")
    return usual[::-1] if order == "F" else usual


def is_partitioned(lattice: Lattice, boxes: Sequence[Box], axes: tuple[str, ...] | None) -> bool:
    """Return whether the axes and overall extent of the boxes match the mesh."""
    if len(lattice.shape) != len(boxes[0].offset):
        return False
    if axes is not None and lattice.axes != axes[::-1]:
        return False
    end = _upper_corner(tuple((box.offset, box.extent) for box in boxes))
    return tuple((end[::-1] - lattice.corner).tolist()) == lattice.shape


@lru_cache(maxsize=2)
def _upper_corner(spans: tuple[Span, ...]) -> Array:
    return np.asarray(np.sum(spans, axis=1).max(axis=0))


def is_per_box(contents: Contents, component: str, boxes: Sequence[Box]) -> bool:
    """Return whether an unpartitioned mesh has one row per box, like PIConGPU's per-rank data."""
    mesh, shape = component.split("/")[0], contents.shape(component)
    if OFF_GRID.get(mesh, (RANK,))[0] != RANK or not shape or shape[0] != len(boxes):
        return False
    if mesh in OFF_GRID or mesh == ID_PROVIDER:  # HDF5 does not report blocks
        return True
    if component in contents.constants:
        return False
    rows = [((i, *(0,) * (len(shape) - 1)), (1, *shape[1:])) for i in range(len(boxes))]
    return contents.step.spans(contents.full(component)) == rows


def check_positions(meshes: Meshes, arrays: Mapping[str, Array], units: Mapping[str, Unit]) -> None:
    """Warn once per species if particles in `arrays` lie outside the mesh."""
    for path in arrays:
        kind, _, rest = path.partition("/")
        axis = rest.removeprefix("position/")
        if axis in AXES and rest.startswith("position/") and not meshes.contents.is_mesh(path):
            _check(meshes, arrays, units, kind, axis)


def _check(
    meshes: Meshes, arrays: Mapping[str, Array], units: Mapping[str, Unit], kind: str, axis: str
) -> None:
    contents = meshes.contents
    place, offset = f"{kind}/position/{axis}", f"{kind}/positionOffset/{axis}"
    has_offset = any(r.startswith(f"{kind}/positionOffset") for r in contents.records)
    if not arrays[place].size or (offset not in arrays and has_offset):
        return
    edges = _edges(meshes, axis)
    if edges is None:
        return
    low, high = _range(arrays[place], units[place])
    if offset in arrays:
        more = _range(arrays[offset], units[offset])
        low, high = low + more[0], high + more[1]
    first, last, cell = edges
    if low >= first - SLACK * cell and high <= last + SLACK * cell:
        return  # the bounds suffice; no per-particle check is needed
    metres = arrays[place].astype(np.float64) * units[place].si
    if offset in arrays:
        metres = metres + arrays[offset].astype(np.float64) * units[offset].si
    outside = np.count_nonzero((metres < first - SLACK * cell) | (metres > last + SLACK * cell))
    if outside:
        contents.notice(
            f"places {kind}",
            f"{outside} of {metres.size} particles of {kind} lie outside the mesh: "
            f"{axis} from {metres.min():.4g} to {metres.max():.4g} m, the mesh from {first:.4g} to "
            f"{last:.4g} m. {_advice(contents)}",
        )


def _advice(contents: Contents) -> str:
    """Return advice on misplaced particles for the writer's software and version."""
    major = contents.step.attribute("/picongpuIOVersionMajor")
    if contents.step.attribute("/software") != "PIConGPU":
        return "Check position, positionOffset and their unitSI."
    version = 0 if major is None else int(contents.number("/picongpuIOVersionMajor", 0.0))
    if version < WRONG_BEFORE:
        return (
            f"PIConGPU's IO version {version} wrote positionOffset relative to the moving window; "
            "use PIConGPU 0.7 or later, or add the window's offset."
        )
    return f"PIConGPU's IO version {version} should write positions correctly."


def _range(array: Array, unit: Unit) -> tuple[float, float]:
    ends = float(array.min()) * unit.si, float(array.max()) * unit.si
    return min(ends), max(ends)


def _edges(meshes: Meshes, axis: str) -> tuple[float, float, float] | None:
    """Return the largest mesh's start, end and cell size along an axis, in metres."""
    found = [meshes.first(mesh)[1] for mesh in sorted(meshes.contents.meshes)]
    on_grid = [
        lattice for lattice in found if lattice and lattice.measured and axis in lattice.axes
    ]
    if not on_grid:
        return None
    best = max(on_grid, key=lambda lattice: lattice.size)
    i = best.axes.index(axis)
    cell = best.spacing[i] * best.unit_m
    first = best.offset[i] * best.unit_m
    return first, first + best.shape[i] * cell, cell
