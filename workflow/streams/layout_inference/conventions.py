"""Layouts that a file states itself, by following the schema of a code or a data set."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from xml.etree import ElementTree

import numpy as np

from workflow.errors import ConfigError, DataError
from workflow.streams.files.foreign import RECIPE
from workflow.streams.layout_inference.draft import Draft, declare
from workflow.streams.layout_inference.listing import NUMBER, Survey, base_name
from workflow.streams.layout_inference.meshes import exodus, ugrid, unreadable_mesh
from workflow.streams.layout_inference.tables import SCALED, cell_shape, row_axes
from workflow.streams.layouts.edges import SIDES
from workflow.streams.openpmd.schema import AXES

VECTORS = {  # columns of LAMMPS, in the order of preference; the axes may mix the forms in one text
    "position": ("{}", "{}u", "{} {}u", "{}s", "{}su", "{}s {}su"),
    "velocity": ("v{}",),
    "force": ("f{}",),
}


LEGACY_VALUES = f"VisualisationVector/{NUMBER}"  # FEniCS numbers all functions in one sequence
AMR = {"LogicalLocations": "Athena++", "refine level": "FLASH"}
PIECE = re.compile(r"(?<![^/])(rank|proc|block|patch|domain)[\W_]?\d+(?=/)", re.I)


def _pieces(survey: Survey) -> None:
    """Refuse a grid that is stored in pieces, which would look like channels or a further axis."""
    codes = [code for name, code in AMR.items() if name in survey.arrays]
    if any("data:datatype=" in n for n in survey.arrays):
        codes.append("Chombo")
    pieces = {match[0] for name in survey.arrays if (match := PIECE.search(name))}
    if codes or len(pieces) > 1:
        what = f"AMR output of {codes[0]}" if codes else f"a grid in pieces such as {min(pieces)}"
        raise ConfigError(f"{survey.path} is {what}, which Billow does not read. {RECIPE}")


def _vtx(survey: Survey) -> Draft | None:
    """An unstructured grid in the VTK schema of ADIOS2, as DOLFINx and MFEM write it."""
    arrays, schema = survey.arrays, survey.attributes.get("vtk.xml")
    if not isinstance(schema, str) or "UnstructuredGrid" not in schema:
        return None
    try:
        root = ElementTree.fromstring(schema.strip())
    except ElementTree.ParseError as e:
        raise DataError(f"{survey.path}: its attribute vtk.xml is not valid XML: {e}.") from e

    def named(section: str) -> list[str]:
        found = (element.get("Name", "") for element in root.iterfind(f".//{section}/DataArray"))
        return [name for name in found if name in arrays]

    if not named("Points"):
        raise DataError(f"{survey.path}: it lacks the points that its attribute vtk.xml names.")
    draft = Draft(reasons=dict.fromkeys(named("CellData"), "values of cells, not of nodes"))
    for element in root.iterfind(".//DataArray[@Name='TIME']"):
        if (time := (element.text or "").strip()) in arrays:
            draft.keys["time"] = time
    mesh, records = draft.section("points", "mesh"), draft.section("points", "mesh", "records")
    declare(records, named("Points")[0], ["point", "component"], "position", static=True)
    for name in named("PointData"):
        axes = row_axes(len(arrays[name].shape))
        if name == "vtkGhostType":
            mesh["ghosts"] = name
        elif name == "vtkOriginalPointIds":
            declare(records, name, axes, "id", static=True)
        elif arrays[name].shape:
            declare(records, name, axes)
    if {"connectivity", "types"} <= arrays.keys():
        mesh |= {"cells": "connectivity", "cell_type": "types"}
    return draft


def _xdmf(survey: Survey) -> Draft | None:
    """The HDF5 part of the XDMF output of DOLFINx or legacy FEniCS."""
    arrays, xml = survey.arrays, ""
    geometry = next((n for n in arrays if re.fullmatch("Mesh/[^/]+(/mesh)?/geometry", n)), "")
    cells = geometry.removesuffix("geometry") + "topology"
    if not geometry or cells not in arrays:
        return None
    nodes, dimensions = arrays[geometry].shape
    with suppress(OSError, UnicodeError):
        xml = survey.path.with_suffix(".xdmf").read_text()
    topology = re.search(r'TopologyType="([A-Za-z]+)', xml)
    shape = cell_shape(arrays[cells].shape[1], dimensions)
    shape = topology[1].lower() if topology and topology[1].lower() in SIDES else shape
    draft = Draft(placeholder="time")
    records = draft.section("points", "mesh", "records")
    declare(records, geometry, ["point", "component"], "position", static=True)
    for name, entry in arrays.items():
        if name.startswith("Function/") and entry.shape[:1] == (nodes,):
            declare(records, name, row_axes(len(entry.shape)), name.split("/")[1])
    if LEGACY_VALUES in arrays:
        functions = set(re.findall(r'<Attribute Name="([^"]*)"', xml))
        if len(functions) != 1 or arrays[LEGACY_VALUES].shape[:1] != (nodes,):
            raise ConfigError(
                f"{survey.path} is output of legacy FEniCS. Billow reads it if the .xdmf file "
                f"beside it names one function with values at the nodes; found "
                f"{', '.join(sorted(functions)) or 'none'}. {RECIPE}"
            )
        draft.placeholder = "step"
        draft.notes.append("the times are only in the .xdmf file, so the outputs are counted")
        name = re.sub(r"\W", "_", functions.pop())
        declare(records, LEGACY_VALUES, row_axes(len(arrays[LEGACY_VALUES].shape)), name)
    if not shape:
        raise unreadable_mesh(survey, f"the shape of the cells in {cells} is not known")
    draft.section("points", "mesh").update(cells=cells, cell_type=shape)
    return draft


def _h5md(survey: Survey) -> Draft | None:
    """H5MD 1.1: each element of a group of particles is a dataset, or has a value and steps."""
    arrays, draft = survey.arrays, Draft()
    elements = [
        m for name in arrays if (m := re.fullmatch("particles/([^/]+)/([^/]+)/value", name))
    ]
    if not elements:
        return None
    first = min(elements, key=lambda m: m[2] != "position")
    folder, outputs = first[0].removesuffix("value"), arrays[first[0]].shape[:1]
    for key in ("step", "time"):
        if (entry := arrays.get(folder + key)) and entry.shape:
            draft.keys[key] = folder + key
        elif entry and entry.values > 0:
            draft.keys[f"{key}_interval"] = entry.values.item()
            if np.any(entry.attributes.get("offset", 0)):
                draft.notes.append(f"the {key}s count from 0, not from the offset of {folder}{key}")
    for name, species, record in (m.group(0, 1, 2) for m in elements):
        shape = arrays[name].shape
        own, steps = arrays.get(name.removesuffix("value") + "step"), arrays.get(folder + "step")
        differ = own and steps and own.shape == steps.shape and (own.values != steps.values).any()
        if shape[:1] != outputs or len(shape) < 2 or differ:
            draft.reasons[name] = f"written at other steps than {first[0]}"
        else:
            records = draft.section("points", species, "records")
            declare(records, name, ["time", *row_axes(len(shape) - 1)], record)
            if record == "id":  # its fill value pads a varying number of particles
                fill = arrays[name].info.fill
                records[record]["fill_value"] = -1 if fill is None else fill
    for name, entry in arrays.items():
        match = re.fullmatch("particles/([^/]+)/([^/]+)", name)
        if match and match[1] in draft.section("points") and entry.shape:
            records = draft.section("points", match[1], "records")
            declare(records, name, row_axes(len(entry.shape)), static=True)
    return draft


def _columns(survey: Survey) -> Draft | None:
    """A table whose attribute "columns" names its columns, as in the ADIOS2 dumps of LAMMPS."""
    for name, entry in survey.arrays.items():
        given = entry.attributes.get("columns") or survey.attributes.get("columns")
        given = given or survey.attributes.get("columnstr")
        columns = given.replace(",", " ").split() if isinstance(given, str) else given
        if not isinstance(columns, list) or entry.shape[1:] != (len(columns),):
            continue
        draft, left = Draft(), list(columns)
        records = draft.section("points", base_name(name) or "points", "records")
        for record, forms in VECTORS.items():
            parts = max((_vector_columns(form, left) for form in forms), key=len)
            if len(parts) > 1:
                if parts[0].endswith(("s", "su")):
                    draft.notes.append(SCALED)
                declare(records, name, row_axes(2), record, components=[*map(columns.index, parts)])
                left = [column for column in left if column not in parts]
        for column in left:
            record = re.sub(r"\W+", "_", column).strip("_")
            declare(records, name, row_axes(2), record, components=[columns.index(column)])
        return draft
    return None


def _vector_columns(forms: str, columns: list[str]) -> list[str]:
    """Return, for each axis that has one, the first column with a name of one of these forms."""
    found = ([c for c in forms.replace("{}", axis).split() if c in columns] for axis in AXES)
    return [names[0] for names in found if names]


def _well(survey: Survey) -> Draft | None:
    """The Well: fields of tensor order 0 to 2, with the axes (trajectory, time, x, y, z, ...)."""
    arrays, draft = survey.arrays, Draft()
    fields = {n: int(m[1]) for n in arrays if (m := re.fullmatch("t([012])_fields/[^/]+", n))}
    if not fields or "dimensions/time" not in arrays:
        return None
    given = survey.attributes.get("dimensions/spatial_dims")
    others = [base_name(n) for n in sorted(arrays) if re.fullmatch("dimensions/(?!time$).+", n)]
    dimensions = [given] if isinstance(given, str) else given or others
    space = dimensions if set(dimensions) <= set(AXES) else AXES[: len(dimensions)]

    def leading(name: str, default: bool) -> list[str]:
        flags = {"trajectory": "sample_varying", "time": "time_varying"}
        return [axis for axis, key in flags.items() if arrays[name].attributes.get(key, default)]

    draft.keys["time"] = "dimensions/time"
    for name, order in fields.items():
        axes = [*leading(name, True), *space, *["component"] * order]
        declare(draft.section("fields"), name, axes, static="time" not in axes)
    for axis, dimension in zip(space, dimensions, strict=False):
        if (entry := arrays.get(f"dimensions/{dimension}")) and len(entry.shape) == 1:
            draft.section("coordinates")[axis] = f"dimensions/{dimension}"
    for name, entry in arrays.items():
        if name.startswith("scalars/"):
            axes = leading(name, entry.size > 1)[: len(entry.shape)]
            if len(axes) == len(entry.shape) or entry.size == 1:
                declare(draft.section("parameters"), name, axes)
    for name in np.ravel(survey.attributes.get("simulation_parameters", [])).tolist():
        if name not in draft.section("parameters") and survey.listings[0].number(name) is not None:
            declare(draft.section("parameters"), name, [])
    draft.declared = {*draft.section("parameters"), *draft.section("fields")}
    return draft


def _pdebench(survey: Survey) -> Draft | None:
    """PDEBench: (trajectory, time, x, y, z), or one group per trajectory."""
    arrays, draft = survey.arrays, Draft(placeholder="trajectory")
    grouped = {f"{NUMBER}/data", f"{NUMBER}/grid/t", f"{NUMBER}/grid/x"} <= arrays.keys()
    form = f"{NUMBER}/grid/%s" if grouped else "%s-coordinate"
    coordinates = {axis: form % axis for axis in AXES if form % axis in arrays}
    space, time = [*coordinates], form % "t"
    if arrays.keys() == {"velocity", "particles", "force", "t"}:  # incompressible flow
        space, time = ["x", "y"], "t"
    elif "x" not in coordinates:
        return None
    grid = tuple(arrays[name].size for name in coordinates.values())
    grid = grid or arrays["velocity"].shape[2:4]
    times = arrays[time].shape[-1] if time in arrays else 1
    for name, entry in arrays.items():
        shape = entry.shape
        fits = [i for i in (2, 1, 0) if shape[i : i + len(grid)] == grid]
        if name == time or name in coordinates.values() or not fits or (grouped and 1 not in fits):
            continue
        before = 1 if grouped else fits[0]
        axes = ["trajectory", "time"][:before]
        if before == 1 and (grouped or (times > 1 and not _has_batch(survey, len(grid)))):
            axes = ["time"]
        axes += [*space, *["component"] * (len(shape) - before - len(grid))]
        declare(draft.section("fields"), name, axes, static="time" not in axes)
        if "time" in axes and time in arrays and 0 <= times - shape[before - 1] <= 1:
            draft.keys["time"] = time
    draft.keys["coordinates"] = coordinates
    return draft if draft.keys.get("fields") else None


def _has_batch(survey: Survey, dimensions: int) -> bool:
    return any(len(entry.shape) >= dimensions + 2 for entry in survey.arrays.values())


CONVENTIONS: tuple[Callable[[Survey], Draft | None], ...] = (
    _pieces,
    ugrid,
    exodus,
    _vtx,
    _xdmf,
    _h5md,
    _columns,
    _well,
    _pdebench,
)
