"""Find the boxes of an openPMD iteration and the particles in each.

Boxes come from valid particle patches, otherwise from the blocks of a mesh, otherwise from the
blocks of a species (with unknown positions). A species without valid patches is split by its blocks
if it has one per box. If not, its particles cannot be assigned without reading them, and the whole
iteration becomes one box. This module uses only metadata; `positions` checks it against the data.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

from workflow.data.types import Box, Domain
from workflow.errors import DataError
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.meshes import Lattice, Meshes
from workflow.streams.openpmd.schema import AXES, OFF_GRID, PATCHES, RANK
from workflow.streams.openpmd.shared_boxes import SharedBoxes
from workflow.streams.openpmd.step import Span

Part = tuple[int, int]  # first particle, count


@dataclass(frozen=True, kw_only=True)
class BoxLayout:
    """The domain decomposition of an iteration.

    Attributes:
        boxes: The boxes in index order.
        axes: Axis names of the box offsets, or None if unknown.
        parts: For each species, the (start, count) of each box's particles.
        patched: The species whose `parts` come from particle patches.
    """

    boxes: tuple[Box, ...]
    axes: tuple[str, ...] | None
    parts: dict[str, list[Part]]
    patched: frozenset[str] = frozenset()

    def particles(self, species: str, component: str) -> list[Part]:
        """Return (start, count) of each box's particles; raise DataError if unknown."""
        if species not in self.parts:
            raise DataError(
                f"{component}: cannot assign particles to boxes: {species} has neither valid "
                f"patches nor one block for each of {len(self.boxes)} boxes"
            )
        return self.parts[species]


@dataclass(frozen=True, kw_only=True)
class Patches:
    """Validated particle patches of one species."""

    axes: tuple[str, ...]
    spans: list[Span]  # of the boxes, x, y(, z)
    parts: list[Part]


def find_boxes(meshes: Meshes, hosts: Sequence[str]) -> BoxLayout:
    """Find an iteration's boxes. `hosts` lists each rank's host and may be empty."""
    contents = meshes.contents
    patches = _patches_in_cells(meshes)
    first = next(iter(patches.values()), None)
    axes: tuple[str, ...] | None
    if first is not None:
        spans, axes = first.spans, first.axes
    else:
        spans, axes, writers = _of_meshes(meshes)
        written = [k for k in contents.species() if contents.components_of(k)]
        why = ""
        if pair := find_overlap(tuple(spans)):
            why = f"blocks {pair[0]} and {pair[1]} of the mesh overlap"
        elif spans and not all(_blocks(contents, k, len(spans), writers) for k in written):
            why = f"a species has other blocks than the mesh and no valid {PATCHES}"
        if why:
            contents.notice(
                "whole",
                f"{why}, so the whole iteration is one box unless source.tiles divides it.",
            )
            low = np.min([start for start, _ in spans], axis=0)
            high = np.max([np.add(*span) for span in spans], axis=0)
            spans = [(tuple(low.tolist()), tuple((high - low).tolist()))]
        spans = spans or _of_species(contents)
    parts, patched = {}, set()
    for kind in contents.species():
        own = patches.get(kind)
        part = _in_order(own, spans, axes) if own is not None and axes is not None else None
        if own is not None and part is None:
            contents.notice(
                f"other {kind}",
                f"{PATCHES} of {kind} describe different boxes from those of "
                f"{next(iter(patches))} and are ignored",
            )
        if part:
            patched.add(kind)
        part = part or _blocks(contents, kind, len(spans))
        if part is not None:
            parts[kind] = part
    named = list(hosts) if len(hosts) == len(spans) else [""] * len(spans)
    all_counted = bool(parts) and set(contents.species()) <= parts.keys()
    grids = tuple(lattice.domain() for _, lattice in meshes.on_grid())
    counts = tuple((kind, tuple(n for _, n in own)) for kind, own in parts.items())
    domain = _find_domain(tuple(spans), axes, grids)
    boxes = _boxes(tuple(spans), domain, tuple(named), counts, all_counted)
    return BoxLayout(boxes=boxes, axes=axes, parts=parts, patched=frozenset(patched))


def adopt_boxes(meshes: Meshes, boxes: Sequence[Box]) -> BoxLayout:
    """Return the layout in which the boxes of a main stream divide an iteration's records.

    A species that was written in other boxes gets no `parts`, and is assigned by its positions.
    """
    spans = [(box.offset, box.extent) for box in boxes]
    axes = boxes[0].axes or None
    patches = _patches_in_cells(meshes)
    parts, patched = {}, set()
    for kind in meshes.contents.species():
        if kind in patches and axes and len(boxes) > 1:
            part = _in_order(patches[kind], spans, axes)
            if part:
                patched.add(kind)
        else:
            part = _blocks(meshes.contents, kind, len(boxes))
        if part is not None:
            parts[kind] = part
    return BoxLayout(boxes=tuple(boxes), axes=axes, parts=parts, patched=frozenset(patched))


def _patches_in_cells(meshes: Meshes) -> dict[str, Patches]:
    contents = meshes.contents
    patches = {k: p for k in sorted(contents.patched) if (p := read_patches(contents, k))}
    return {k: p for k, p in patches.items() if _are_cells(meshes, k, p)}


@lru_cache(maxsize=2)
def _boxes(
    spans: tuple[Span, ...],
    domain: Domain | None,
    hosts: tuple[str, ...],
    counts: tuple[tuple[str, tuple[int, ...]], ...],
    all_counted: bool,
) -> SharedBoxes:
    return SharedBoxes(
        Box(
            index=i,
            offset=offset,
            extent=extent,
            domain=domain,
            host=hosts[i] or None,
            particles=sum(own[i] for _, own in counts) if all_counted else None,
            empty_species=_names(*(kind for kind, own in counts if not own[i])),
        )
        for i, (offset, extent) in enumerate(spans)
    )


@lru_cache(maxsize=64)
def _names(*species: str) -> frozenset[str]:
    """Return one object for all boxes, so that their message has it only once."""
    return frozenset(species)


@lru_cache(maxsize=2)
def _find_domain(
    spans: Sequence[Span], axes: tuple[str, ...] | None, grids: Sequence[Domain]
) -> Domain | None:
    """Return the first grid that contains the boxes, or else their bounding box."""
    if not axes or not spans[0][0]:
        return None
    filled = np.array([span for span in spans if all(span[1])] or spans)  # (boxes, 2, axes)
    low, high = filled[:, 0].min(axis=0), filled.sum(axis=1).max(axis=0)
    around = Domain(axes=axes, first=tuple(low.tolist()), shape=tuple((high - low).tolist()))
    grids = [grid for grid in grids if grid.axes == axes]
    for grid in sorted(grids, key=lambda g: replace(g, origin_m=(), spacing_m=()) != around):
        if (low >= grid.first).all() and (high <= np.add(grid.first, grid.shape)).all():
            return grid
    return around


@lru_cache(maxsize=8)  # decompositions rarely change
def find_overlap(spans: tuple[Span, ...]) -> tuple[int, int] | None:
    """Return the indices of two boxes that share a cell, or None."""
    if len(spans) < 2 or not spans[0][0]:
        return None
    low, high = np.array(spans).cumsum(axis=1).transpose(1, 0, 2)
    # Sweep along the axis on which the fewest boxes begin inside the extent of another.
    orders = np.argsort(low.T, kind="stable")
    sweeps = [(o, np.searchsorted(low[o, axis], high[o, axis])) for axis, o in enumerate(orders)]
    order, ends = min(sweeps, key=lambda sweep: int(sweep[1].sum()))
    low, high = low[order], high[order]
    for i, end in enumerate(ends.tolist()):
        near = slice(i + 1, end)
        shared = (np.maximum(low[near], low[i]) < np.minimum(high[near], high[i])).all(axis=1)
        if shared.any():
            a, b = int(order[i]), int(order[near][shared.argmax()])
            return min(a, b), max(a, b)
    return None


def check_disjoint(boxes: Sequence[Box], iteration: int) -> None:
    """Raise DataError if two boxes overlap, because one would overwrite the other's cells."""
    if len({len(corner) for box in boxes for corner in (box.offset, box.extent)}) > 1:
        raise DataError(f"The boxes of iteration {iteration} must have the same number of axes.")
    if pair := find_overlap(tuple((tuple(box.offset), tuple(box.extent)) for box in boxes)):
        a, b = (boxes[i] for i in pair)
        raise DataError(
            f"Boxes {a.index} (offset {a.offset}, extent {a.extent}) and {b.index} (offset "
            f"{b.offset}, extent {b.extent}) of iteration {iteration} overlap. Give each box its "
            "own cells, without guard cells. For several simulations on one grid, use "
            "source.ensemble."
        )


def _are_cells(meshes: Meshes, species: str, patches: Patches) -> bool:
    """Return False for patches that are whole numbers of a length other than the cell size."""
    contents = meshes.contents
    folder = f"{contents.base}{contents.particles_path}{species}/{PATCHES}/"
    units = [contents.number(f"{folder}offset/{axis}/unitSI", 1.0) for axis in patches.axes]
    if set(units) == {1.0}:  # PIConGPU's cell indices
        return True
    grids = [lattice.domain() for _, lattice in meshes.on_grid()]
    sizes = [grid.spacing_m for grid in grids if grid.spacing_m and grid.axes == patches.axes]
    return not sizes or any(np.allclose(units, size, rtol=1e-5, atol=0) for size in sizes)


def _in_order(own: Patches, spans: list[Span], axes: tuple[str, ...]) -> list[Part] | None:
    """Return the particle ranges in box order, or None if the patches describe other boxes."""
    if own.axes == axes and own.spans == spans:
        return own.parts
    if own.axes != axes or sorted(own.spans) != sorted(spans) or len(set(spans)) != len(spans):
        return None
    place = {span: i for i, span in enumerate(own.spans)}
    return [own.parts[place[span]] for span in spans]


def read_patches(contents: Contents, species: str) -> Patches | None:
    """Return the patches of a species, or None if they are empty or invalid."""
    try:
        return _valid_patches(contents, species)
    except (DataError, ValueError) as e:
        contents.notice(
            f"patches {species}",
            f"{PATCHES} of {species} are ignored ({e}); boxes are taken from the blocks of "
            "variables",
        )
        return None


def _valid_patches(contents: Contents, species: str) -> Patches | None:
    folder = f"{contents.base}{contents.particles_path}{species}/{PATCHES}/"
    axes = tuple(a for a in AXES if f"{folder}offset/{a}" in contents.step.variables())
    if not axes:
        raise DataError("they have no offset/x")
    names = [folder + n for n in ("numParticles", "numParticlesOffset")]
    names += [f"{folder}{n}/{a}" for n in ("offset", "extent") for a in axes]
    columns = [column if column.ndim else column[None] for column in contents.whole(names)]
    for name, column in zip(names, columns, strict=True):
        whole = column.dtype.kind in "iu"
        if not whole and (column.dtype.kind != "f" or not np.array_equal(np.rint(column), column)):
            raise DataError(f"{name} has non-integer values")
        if column.ndim != 1 or len(column) != len(columns[0]):
            raise DataError(
                f"columns must be 1-D and of equal length, got {[c.shape for c in columns]}"
            )
    sizes, starts, *places = (column.astype(np.int64).tolist() for column in columns)
    total = contents.count(species)
    if sum(sizes) != total:
        raise DataError(f"they sum to {sum(sizes)} particles of {total}")
    parts = list(zip(starts, sizes, strict=True))
    if not _covers(parts, total):
        raise DataError(f"they overlap or leave gaps: (start, count) {parts[:4]} of {total}")
    if not parts:
        return None
    offsets, extents = places[: len(axes)], places[len(axes) :]
    if min(map(min, extents)) < 0:
        raise DataError("a box has a negative extent")
    spans = list(zip(zip(*offsets, strict=True), zip(*extents, strict=True), strict=True))
    if pair := find_overlap(tuple(spans)):
        raise DataError(f"boxes {pair[0]} and {pair[1]} overlap")
    return Patches(axes=axes, spans=spans, parts=parts)


def _covers(parts: Sequence[Part], total: int) -> bool:
    """Return whether the ranges cover every particle exactly once."""
    at = 0
    for start, count in sorted((s, n) for s, n in parts if n):
        if start != at or count < 0:
            return False
        at += count
    return at == total and all(n >= 0 for _, n in parts)


def _blocks(
    contents: Contents, species: str, boxes: int, writers: Sequence[int] = ()
) -> list[Part] | None:
    """Return one particle range per box from a species' blocks, or None if they do not match.

    `writers` gives the rank that wrote each box. The same rank must have written its particles.
    """
    total = contents.count(species)
    if boxes == 1 or total == 0:
        return [(0, total if i == 0 else 0) for i in range(boxes)]
    for component in contents.components_of(species):
        spans = contents.step.spans(contents.full(component))
        if contents.shape(component) != (total,) or not spans:
            continue
        parts = [(start[0], count[0]) for start, count in spans]
        theirs = contents.step.writers(contents.full(component))
        same = len(parts) == boxes and (theirs == list(writers) or not theirs or not writers)
        return parts if same and _covers(parts, total) else None
    return None


def _of_meshes(meshes: Meshes) -> tuple[list[Span], tuple[str, ...] | None, list[int]]:
    """Return the blocks, axes and writer ranks of the largest mesh (see `Lattice.size`)."""
    contents = meshes.contents
    stored = (
        (component, lattice)
        for component, lattice in meshes.on_grid()
        if component not in contents.constants and contents.step.spans(contents.full(component))
    )
    if (best := next(stored, None)) is None:
        return _rows(contents), None, []
    component, lattice = best
    blocks = contents.step.spans(contents.full(component))
    ranks = contents.step.writers(contents.full(component))
    return _of_blocks(lattice, tuple(blocks), tuple(ranks))


@lru_cache(maxsize=2)
def _of_blocks(
    lattice: Lattice, blocks: tuple[Span, ...], ranks: tuple[int, ...]
) -> tuple[list[Span], tuple[str, ...], list[int]]:
    lead = len(lattice.modes)
    spans: list[Span] = []
    writers: list[int] = []
    for i, (start, count) in enumerate(blocks):
        first_mode = not any(start[:lead])
        if len(start) == len(count) == lead + len(lattice.turn) and all(count) and first_mode:
            low = np.array([start[lead + axis] for axis in lattice.turn]) + lattice.corner
            cells = tuple(count[lead + axis] for axis in lattice.turn)
            spans.append((tuple(low[::-1].tolist()), cells[::-1]))
            writers += ranks[i : i + 1]
    return spans, lattice.axes[::-1], writers


def _rows(contents: Contents) -> list[Span]:
    """Return one box per row for streams with only per-rank meshes, such as radiation."""
    if any(contents.components_of(kind) for kind in contents.species()):
        return []
    for mesh in sorted(contents.meshes):
        if OFF_GRID.get(mesh, ("",))[0] == RANK:
            return [((), ()) for _ in range(contents.shape(contents.records[mesh][0])[0])]
    return []


def _of_species(contents: Contents) -> list[Span]:
    """Return one box of unknown position per block of the first particle variable."""
    for kind in contents.species():
        for component in contents.components_of(kind):
            spans = contents.step.spans(contents.full(component))
            if not spans:
                continue
            parts = [(start[0], count[0]) for start, count in spans]
            if len(parts) > 1 and _covers(parts, contents.count(kind)):
                ranks = contents.step.writers(contents.full(component))
                species = contents.species()
                agree = all(_blocks(contents, k, len(parts), ranks) for k in species)
                return [((), ())] * (len(parts) if agree else 1)
            break
    return [((), ())]
