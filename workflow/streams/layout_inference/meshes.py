"""Unstructured meshes in UGRID and Exodus II files, and the refusal of those of other kinds."""

from __future__ import annotations

import glob
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

import numpy as np

from workflow.errors import ConfigError
from workflow.streams.files.foreign import RECIPE
from workflow.streams.files.names import name_prefix
from workflow.streams.layout_inference import clock
from workflow.streams.layout_inference.axes import named_roles
from workflow.streams.layout_inference.draft import Draft, declare
from workflow.streams.layout_inference.listing import NUMBER, Entry, Survey, base_name
from workflow.streams.layout_inference.names import BOOKKEEPING
from workflow.streams.layouts.edges import POLYGON
from workflow.streams.openpmd.schema import AXES

ELEMENTS = ("volume", "face", "edge")  # of UGRID
SOLIDS = {4: "tetrahedron", 5: "pyramid", 6: "wedge", 8: "hexahedron"}  # by their nodes
EXODUS_SHAPES = {
    "BAR|BEAM|TRUSS|EDGE|SHELL2": "line",
    "TRI|SHELL3": "triangle",
    "QUAD|SHELL": "quadrilateral",
    "TET": "tetrahedron",
    "PYR": "pyramid",
    "WEDGE": "wedge",
    "HEX": "hexahedron",
}
MAX_NODES = 27  # of a cell
OF_MOLECULES = re.compile("bond|angle|dihedral|improper|neighbo|image", re.I)
MESH_DIMENSION = re.compile(
    r"(n|num|number_of)?_?(node|cell|elem(ent)?|face)s?|nele|ncol|nod2", re.I
)
XDMF_CELLS = re.compile(
    r"<Topology\b[^>]*?\b(?:Topology)?Type=[\"'](?![23]D|Polyvertex)(\w+)", re.I
)
HORIZONTAL = re.compile(r"degrees?_?(north|east)|l(at|ong)itude|projection_[xy]_coordinate")


class _Place(NamedTuple):
    """The nodes, or the cells of one kind, of a UGRID mesh."""

    topology: str
    location: str
    dimension: str


def unreadable_mesh(survey: Survey, cause: str) -> ConfigError:
    """Return the error for a mesh that gives no graph."""
    return ConfigError(
        f"{survey.path} has an unstructured mesh that Billow cannot read: {cause}. {RECIPE}"
    )


def ugrid(survey: Survey) -> Draft | None:
    """UGRID 1.0. The graph joins the nodes or the cells, whichever have more values in time."""
    arrays = survey.arrays
    roles = {n: v for n, v in survey.attributes.items() if n.endswith("/cf_role")}
    meshes = [n.removesuffix("/cf_role") for n, v in roles.items() if str(v) == "mesh_topology"]
    if not meshes:
        return None
    draft = _with_clock(survey)

    def rank(place: _Place) -> tuple[int, ...]:
        names = _values_at(survey, place.dimension)
        timed = [name for name in names if "time" in _axes(survey, draft, name, place.dimension)]
        sizes = sum(arrays[name].size for name in timed or names)
        return bool(timed), bool(names), place.location != "edge", len(timed or names), sizes

    places = [place for mesh in meshes for place in _places(survey, mesh)]
    if not places:
        raise unreadable_mesh(survey, f"the file lacks the nodes or cells that {meshes[0]} names")
    place = max(places, key=rank)
    _add_geometry(survey, draft, place)
    for other in places:
        why = f"on the {other.location}s of {other.topology}, but the graph joins {place.location}s"
        draft.reasons |= dict.fromkeys(_values_at(survey, other.dimension), why)
    _add_values(survey, draft, _values_at(survey, place.dimension), place.dimension)
    return draft


def _places(survey: Survey, mesh: str) -> list[_Place]:
    arrays, places = survey.arrays, []
    for element in ELEMENTS:
        for name in survey.named_by(mesh, f"{element}_node_connectivity"):
            dimensions = arrays[name].info.dimensions
            declared = str(survey.attributes.get(f"{mesh}/{element}_dimension"))
            if len(dimensions) == 2:
                is_wide = arrays[name].shape[0] <= 4 < MAX_NODES < arrays[name].shape[1]
                own = declared if declared in dimensions else dimensions[is_wide]
                places.append(_Place(mesh, element, own))
    nodes = survey.named_by(mesh, "node_coordinates")
    if not places or not nodes or not arrays[nodes[0]].info.dimensions:
        return []
    return [_Place(mesh, "node", arrays[nodes[0]].info.dimensions[-1]), *places]


def _add_geometry(survey: Survey, draft: Draft, place: _Place) -> None:
    mesh, on_nodes = place.topology, place.location == "node"
    element = _places(survey, mesh)[1] if on_nodes else place
    name = survey.named_by(mesh, f"{element.location}_node_connectivity")[0]
    cells = survey.arrays[name]
    transposed = cells.info.dimensions[1] == element.dimension
    shape = {"face": POLYGON, "edge": "line"}.get(element.location)
    if shape is None and (cells.decoded >= 0).all():
        shape = SOLIDS.get(cells.shape[not transposed])
    if shape is None:
        raise unreadable_mesh(survey, f"the volumes in {name} have several or unknown shapes")
    table = draft.section("points", "mesh")
    table.update(cells=name, cell_type=shape, cells_transposed=transposed)
    table["rows"] = "nodes" if on_nodes else "cells"
    positions = _positions(survey, mesh, place.location)
    nodes = _positions(survey, mesh, "node")
    if "start_index" not in cells.attributes:  # the default is 0, but some codes omit their 1
        table["start_index"] = int((cells.decoded == survey.arrays[nodes[0]].shape[-1]).any())
    if not positions:
        table["node_positions"] = nodes
    records = draft.section("points", "mesh", "records")
    for axis, array in zip(AXES, positions, strict=False):
        axes = _axes(survey, draft, array, place.dimension)
        declare(records, array, axes, f"position/{axis}", static="time" not in axes)


def _positions(survey: Survey, mesh: str, location: str) -> list[str]:
    """Return x, y and perhaps z. Some files list two systems of coordinates, or y first."""
    names = survey.named_by(mesh, f"{location}_coordinates")
    if len(names) > len(AXES):
        names = ([name for name in names if name.endswith(("x", "y"))] or names)[:2]
    if len(names) > 1 and re.search("(y|lat|latitude)$", names[0], re.I):
        names[:2] = names[1], names[0]
    return names


def _values_at(survey: Survey, dimension: str) -> list[str]:
    """Return the physical arrays along a dimension."""
    geometry = survey.referenced("bounds", *(f"{at}_coordinates" for at in ("node", *ELEMENTS)))
    return [
        name
        for name, entry in survey.arrays.items()
        if entry.info.dimensions.count(dimension) == 1 and name not in geometry
        if entry.info.dtype.kind == "f" or "scale_factor" in entry.attributes
        if "cf_role" not in entry.attributes and not BOOKKEEPING.fullmatch(base_name(name))
    ]


def _with_clock(survey: Survey) -> Draft:
    return Draft(keys=dict(clock.time_vectors(survey)))


def _axes(survey: Survey, draft: Draft, name: str, points: str) -> list[str]:
    arrays = survey.arrays
    times = arrays.get(draft.keys.get("time", ""))
    axes = []
    roles = named_roles(arrays[name], arrays)
    for dimension, role in zip(arrays[name].info.dimensions, roles, strict=True):
        if dimension == points:
            axes.append("point")
        elif (dimension in times.info.dimensions) if times else role == "time":
            axes.append("time")
        else:
            axes.append(role if role == "trajectory" else "component")
    return axes


def _add_values(survey: Survey, draft: Draft, names: Sequence[str], points: str) -> None:
    if not names:
        raise unreadable_mesh(survey, "it has no values on its nodes")
    arrays = survey.arrays
    axes = {name: _axes(survey, draft, name, points) for name in names}
    has_time = any("time" in own for own in axes.values())
    records = draft.section("points", "mesh", "records")
    for name, own in axes.items():
        if "time" not in own and "time" in named_roles(arrays[name], arrays):
            draft.reasons[name] = "written at other times"
        else:
            declare(records, name, own, static=has_time and "time" not in own)


def exodus(survey: Survey) -> Draft | None:
    """Exodus II, with the nodal variables and the cells of all element blocks."""
    arrays = survey.arrays
    blocks = [name for name in arrays if re.fullmatch(r"connect\d+", name)]
    if not any("elem_type" in arrays[name].attributes for name in blocks):
        return None
    shapes = []
    for name in blocks:
        kind = str(arrays[name].attributes.get("elem_type")).upper()
        shape = next((s for pattern, s in EXODUS_SHAPES.items() if re.match(pattern, kind)), None)
        if shape is None:
            raise unreadable_mesh(survey, f"{name} has elements of the type {kind}")
        shapes.append(shape)
    draft = Draft(keys={"time": "time_whole"})
    draft.section("points", "mesh").update(cells=blocks, cell_type=shapes, start_index=1)
    records = draft.section("points", "mesh", "records")
    if "coord" in arrays:
        declare(records, "coord", ["component", "point"], "position", static=True)
    for axis in AXES:
        if f"coord{axis}" in arrays:
            declare(records, f"coord{axis}", ["point"], f"position/{axis}", static=True)
    of_elements = [name for name in arrays if name.startswith("vals_elem_var")]
    draft.reasons = dict.fromkeys(of_elements, "values of cells, not of nodes")
    _add_values(survey, draft, [n for n in arrays if n.startswith("vals_nod_var")], "num_nodes")
    return draft


def refuse_other_mesh(survey: Survey, main: str) -> None:
    """Raise ConfigError if an array that would be taken for a grid or particles lies on a mesh."""
    arrays = survey.arrays
    entry = arrays[main]
    roles = named_roles(entry, arrays)
    if {"x", "y"} <= set(roles):
        return
    refuse_xdmf_mesh(survey)
    free = [i for i, role in enumerate(roles) if role not in ("time", "trajectory", *AXES)]
    for name, other in arrays.items():
        fits = any(_connects(other, entry.shape[i]) for i in free)
        is_field = set(other.shape) <= {entry.shape[i] for i in free}
        if fits and not is_field and name != main and not OF_MOLECULES.search(name):
            cause = f"{name} seems to hold the cells for {main}, but in no known convention"
            raise unreadable_mesh(survey, cause)
    horizontal = [own.info.dimensions for own in arrays.values() if _is_horizontal(own)]
    dimensions = [entry.info.dimensions[i] for i in free] if entry.info.dimensions else []
    for dimension in dimensions:
        by_name = MESH_DIMENSION.fullmatch(dimension) and len(free) < 3 and "x" not in roles
        if by_name or horizontal.count((dimension,)) > 1 or "mesh" in entry.attributes:
            cause = f"{main} has one value per {dimension}, and no array says how these are joined"
            raise unreadable_mesh(survey, cause)


def refuse_xdmf_mesh(survey: Survey) -> None:
    """Raise ConfigError if the file has the nodes and cells of an XDMF mesh."""
    for name in survey.arrays:
        if name.endswith("topology") and name.replace("topology", "geometry") in survey.arrays:
            raise unreadable_mesh(
                survey, f"{name} lists its cells in a form of XDMF, such as Mixed"
            )
    stem = name_prefix(survey.path).partition("%")[0].partition("*")[0]
    for file in islice(survey.path.parent.glob(f"{glob.escape(stem)}*.x*mf"), 8):
        with suppress(OSError), file.open("rb") as opened:
            text = opened.read(2**16).decode(errors="replace")
            names_it = any(f":/{name.partition(NUMBER)[0]}" in text for name in survey.arrays)
            if names_it and (shape := XDMF_CELLS.search(text)):
                raise unreadable_mesh(survey, f"{file.name} gives it cells of the type {shape[1]}")


def _is_horizontal(entry: Entry) -> bool:
    texts = (str(entry.attributes.get(key)) for key in ("units", "standard_name"))
    return any(map(HORIZONTAL.fullmatch, texts))


def _connects(entry: Entry, count: int) -> bool:
    """Return whether integers look like the cells of a mesh with `count` nodes or cells."""
    if entry.info.dtype.kind not in "iu" or len(entry.shape) != 2:
        return False
    if not 3 <= min(entry.shape) <= MAX_NODES:
        return False
    cells = np.nan_to_num(entry.decoded if entry.shape[0] >= entry.shape[1] else entry.decoded.T)
    corners = np.sort(cells[:, :3])
    are_distinct = np.mean((corners[:, 1:] != corners[:, :-1]).all(axis=1)) > 0.9
    used = np.unique(cells[cells > 0])
    are_shared = len(cells) / 8 < len(used) < cells.size / 1.5
    are_permutations = len(np.unique(np.sort(cells, axis=0), axis=1).T) == 1  # as of particle ids
    least = count - 2 if cells.size == entry.size else count / 4  # of an excerpt
    fits = max(entry.shape) == count or least <= cells.max() <= count
    return bool(are_distinct and are_shared and fits and not are_permutations)
