"""Declare particles, or the nodes of a mesh, that are stored as arrays with one row per point."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.data.contract import particle_names
from workflow.streams.layout_inference.axes import MOST, coordinate_vectors, named_roles
from workflow.streams.layout_inference.clock import is_track
from workflow.streams.layout_inference.draft import BY_NAME, Draft, declare
from workflow.streams.layout_inference.listing import NUMBER, Entry, Survey, base_name
from workflow.streams.layout_inference.meshes import unreadable_mesh
from workflow.streams.layout_inference.names import (
    BOOKKEEPING,
    CELLS,
    ONE_POSITION,
    OTHER_POSITION,
    POSITION,
)

SCALED = "the positions are fractions of the box, not lengths"


def row_axes(dimensions: int) -> list[str]:
    """Return the axes of an array with one row per point."""
    return ["point", *["component"] * (dimensions - 1)]


def cell_shape(nodes: int, dimensions: int) -> str | None:
    """Return the usual shape of cells with this many nodes."""
    four = "quadrilateral" if dimensions == 2 else "tetrahedron"
    return {2: "line", 3: "triangle", 4: four, 8: "hexahedron"}.get(nodes)


def table_axes(survey: Survey, main: str, times: int | None) -> tuple[str, list[str]] | None:
    """Return an array of points and its axes, unless the `main` array lies on a grid."""
    arrays, largest = survey.arrays, survey.arrays[main]
    vectors = coordinate_vectors(arrays)
    by_axis = {(_position_axis(n), e.shape): n for n, e in arrays.items()}
    rank = {
        n: (_position_axis(n) != "x", bool(OTHER_POSITION.fullmatch(base_name(n)))) for n in arrays
    }
    for name, entry in sorted(arrays.items(), key=lambda item: rank[item[0]]):
        key, roles = base_name(name), named_roles(entry, arrays)
        begins_with_time = entry.shape[:1] == (times,) or (times is None and is_track(name, entry))
        if "time" not in roles and len(roles) > 1 and begins_with_time:
            roles[0] = "time"
        free = [i for i, role in enumerate(roles) if role not in ("time", "trajectory")]
        free.sort(key=lambda i: -entry.shape[i])
        partner = by_axis.get(("y", entry.shape)) if _position_axis(name) == "x" else None
        columns = partner and len(free) == 1 and not {name, partner} <= vectors.keys()
        if _position_axis(name) == "x" and len(free) == 1 and name not in vectors:
            columns = columns or _has_motion(entry, free[0], arrays)
        stacked = POSITION.fullmatch(key) and len(free) == 2 and entry.shape[free[1]] in (2, 3)
        if (columns or stacked) and entry.info.dtype.kind == "f":
            count = entry.shape[free[0]]
            others = [n for n in largest.shape if n not in (count, times or entry.shape[0])]
            is_unique = largest.shape.count(count) == 1 or (name == main and is_track(name, entry))
            if is_unique and max(others, default=0) <= MOST:
                axes = [r if i not in free else "component" for i, r in enumerate(roles)]
                axes[free[0]] = "point"
                return name, axes
    roles = named_roles(largest, arrays)
    axes = [role if role in ("time", "trajectory", "point") else "component" for role in roles]
    return (main, axes) if "point" in roles else None


def _has_motion(x: Entry, axis: int, arrays: Mapping[str, Entry]) -> bool:
    """Return whether positions are those of a 1-D simulation's particles, and not of its cells."""
    beside = [base_name(name) for name, entry in arrays.items() if entry.shape == x.shape]
    motion = particle_names.motion_components(beside)
    steps = np.diff(x.values.real.astype(np.float64), axis=axis)
    if (steps >= 0).all() or (steps <= 0).all():
        return any(map(particle_names.SELDOM_A_FIELD.fullmatch, motion))
    return bool(motion)


def _position_axis(name: str) -> str:
    """Return the axis if an array is named like one component of a position, otherwise ""."""
    match = ONE_POSITION.fullmatch(base_name(name))
    if match is None:
        return ""
    return match[1].lower() if match[1] else "xyz"[int(match[2]) - 1]


def add_table(survey: Survey, draft: Draft, first: str, axes: Sequence[str]) -> None:
    """Declare the arrays that have as many rows as the `first`, which has these `axes`."""
    arrays = survey.arrays
    lengths = dict(zip(axes, arrays[first].shape, strict=True))
    leading = {axis: n for axis, n in lengths.items() if axis in ("time", "trajectory")}
    for entry in arrays.values():  # the positions may be static
        named = dict(zip(named_roles(entry, arrays), entry.shape, strict=True))
        if lengths["point"] in entry.shape:
            leading = {a: n for a, n in named.items() if a in ("time", "trajectory")} | leading
    if (times := arrays.get(draft.keys.get("time") or draft.keys.get("step", ""))) is not None:
        leading.setdefault("time", times.size)
    cells = cell_arrays(survey)
    records = draft.section("points", "mesh" if cells else "particles", "records")
    stacked = bool(POSITION.fullmatch(base_name(first))) and "component" in axes
    if stacked and base_name(first).startswith("scaled_"):
        draft.notes.append(SCALED)
    folders = (
        n.rpartition("/")[0] for n in arrays if n != first and base_name(n) == base_name(first)
    )
    other_species = tuple(f"{folder}/" for folder in folders if not first.startswith(f"{folder}/"))
    for name, entry in arrays.items():
        own = list(axes) if name == first else _row_like(entry, lengths["point"], leading, arrays)
        if own is None or name in cells or name.startswith(other_species):
            draft.reasons.setdefault(name, f"not of the points of {first.replace(NUMBER, 'N')}")
            continue
        record = "position" if name == first and stacked else _record(name, entry, own, stacked)
        is_label = BOOKKEEPING.fullmatch(base_name(name)) or (
            cells and entry.info.dtype.kind in "iu"
        )
        if is_label and (cells or record != "id"):
            draft.reasons[name] = "integers that label the points"
            if BOOKKEEPING.fullmatch(base_name(name)):
                draft.reasons[name] = BY_NAME
            continue
        unnumbered = bool(survey.numbers) and NUMBER not in name
        declare(records, name, own, record, static=unnumbered or "time" in leading.keys() - own)
    if cells:
        positions = sum(record.startswith("position/") for record in records)
        _add_cells(survey, draft, cells, lengths["component"] if stacked else positions)


def _record(name: str, entry: Entry, axes: Sequence[str], has_position: bool) -> str:
    """Return the standard name of an array's record, or "" to keep its own."""
    key = base_name(name)
    if (axis := _position_axis(name)) and not has_position:
        return f"position/{axis}"
    if component := particle_names.VELOCITY_COMPONENT.fullmatch(key):
        return f"velocity/{component[1]}"
    if particle_names.IDENTIFIER.fullmatch(key):
        return "id" if _is_unique(entry, axes) else "label"
    return "velocity" if particle_names.VELOCITY.fullmatch(key) and "component" in axes else ""


def _add_cells(survey: Survey, draft: Draft, cells: Sequence[str], dimensions: int) -> None:
    nodes, flat = survey.arrays[cells[0]].shape[1], re.search("quad|face", cells[0], re.I)
    shape = cell_shape(nodes, 2 if flat else dimensions)
    if shape is None or len(cells) > 1 or not dimensions:
        raise unreadable_mesh(
            survey,
            f"it needs positions and one array of cells of a known shape, but has {dimensions} "
            f"axes, and {', '.join(cells)} with {nodes} nodes per cell",
        )
    draft.section("points", "mesh").update(cells=cells[0], cell_type=shape)
    draft.notes.append(f"each row of {cells[0]} is taken for a {shape}")


def cell_arrays(survey: Survey) -> list[str]:
    """Return the arrays that are named like the cells of a mesh."""
    return [name for name, entry in survey.arrays.items() if _is_cells(name, entry)]


def _is_cells(name: str, entry: Entry) -> bool:
    by_name = CELLS.fullmatch(base_name(name))
    by_role = str(entry.attributes.get("cf_role")) == "face_node_connectivity"
    return bool(by_name or by_role) and len(entry.shape) == 2 and entry.info.dtype.kind in "iu"


def _is_unique(entry: Entry, axes: Sequence[str]) -> bool:
    ids = entry.values[tuple(slice(None) if axis == "point" else 0 for axis in axes)]
    return len(np.unique(ids)) == len(ids)


def _row_like(
    entry: Entry, count: int, leading: Mapping[str, int], arrays: Mapping[str, Entry]
) -> list[str] | None:
    roles = named_roles(entry, arrays)
    free = list(range(len(roles)))
    for axis, n in [*leading.items(), ("point", count)]:
        fits = [i for i in free if entry.shape[i] == n and roles[i] in ("", axis)]
        if fits and (axis == "point" or len(free) > 1):
            roles[fits[0]] = axis
            free.remove(fits[0])
        elif axis == "point":
            return None
    if any(entry.shape[i] > MOST for i in free):
        return None
    return ["component" if i in free else role for i, role in enumerate(roles)]
