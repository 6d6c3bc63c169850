"""The layout of a source that VTK reads: fields on a regular grid, or else a graph."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.data.windows.steps import INPUT
from workflow.errors import ConfigError, DataError
from workflow.streams.files.libraries import VTK_CONTAINERS, openfoam_case
from workflow.streams.files.queue import existing_files
from workflow.streams.layout_inference.draft import BY_NAME, CONSTANT, COORDINATE, Draft, declare
from workflow.streams.layout_inference.names import PARAMETERS
from workflow.streams.layout_inference.parameters import DRIFTING, MAX_COLUMNS, is_label
from workflow.streams.layouts.fields import uniform_spacing
from workflow.streams.readers.vtk import in_order
from workflow.streams.vtk.remote import OF_MESH, RemoteFile, VtkStore, graph_cache
from workflow.system.commands import billow_command

SAMPLED = 6  # outputs from the first to the last
NEGLIGIBLE = 1e-6  # of the largest component, in the direction that a flat mesh lacks
BOOKKEEPING = re.compile(
    r"vtk.*|(cell|point|patch|proc\w*|global\w*|pedigree\w*|implicit\w*|object|file|source\w*|"
    r"spectral\w*|bulk_\w*)[_ ]?(id|side)s?|rank|partition",
    re.I,
)
FLAGS = re.compile(
    r"(.*[_ ])?(flags?|iblank|ghosts?)|is(patch|surface)|normals?|t_?coords|texture ?coordinates",
    re.I,
)
GEOMETRY = re.compile(r"(node_?)?type|sdf|(wall_?|implicit_?|signed_?)?distance|area|volume", re.I)
RESULTS = re.compile(r"drag|lift|force|moment|torque|loss|drop|efficiency|^c_?[dlm]$", re.I)


def prefers_vtk(path: Path, engine: str) -> bool:
    """Return whether to infer a layout for VTK. Billow reads a part of Exodus without it."""
    if engine == "vtk" or path.suffix in (".vtkhdf", ".cgns"):
        return True
    return path.suffix in VTK_CONTAINERS and importlib.util.find_spec("pyvista") is not None


def vtk_draft(path: Path, engine: str, files: str | None = None) -> tuple[Draft, list[str]]:
    """Return a layout, and the names of the file's arrays. `files` is the user's `--axes`.

    Raises:
        ConfigError: The files form no series, or have no values.
        DataError: None can be read.
    """
    draft = Draft()
    stores = _sample(path, engine, draft, files)
    listed = [*dict.fromkeys(name for store in stores for name in store.shapes())]
    bases = stores[-1].bases
    base = ""  # the first
    if bases[1:]:
        base = max(["", *bases[1:]], key=lambda name: stores[-1].of_base(name).ask("rank"))
    _add_mesh(path, draft, [store.of_base(base) for store in stores])
    if base:
        draft.keys = _in_base(draft.keys, base)
        draft.reasons = {_in_base(name, base): why for name, why in draft.reasons.items()}
    if bases[1:]:
        chosen = base or bases[0]
        draft.notes.append(f"of the bases {', '.join(bases)}, the model uses {chosen}")
        draft.reasons = dict.fromkeys(listed, f"in another base than {chosen}") | draft.reasons
    return draft, listed


def _in_base(value: Any, base: str) -> Any:
    """Put the name of a CGNS base before those of a mesh's arrays, in a part of a layout."""
    if isinstance(value, dict):
        return {key: _in_base(inner, base) for key, inner in value.items()}
    return f"{base}/{value}" if isinstance(value, str) and value.startswith(OF_MESH) else value


def _add_mesh(path: Path, draft: Draft, stores: Sequence[VtkStore]) -> None:
    """Declare the values on the points or on the cells, and the numbers beside them."""
    steady = "files" in draft.keys and "time" not in draft.keys
    found = {place: _values(draft, stores, place) for place in ("cells", "points")}
    for name in (name for names in found.values() for name in names if _is_derived(stores, name)):
        draft.reasons[name] = "a flag, or derived from other arrays"
    found = {at: [n for n in names if n not in draft.reasons] for at, names in found.items()}
    changing = {place: [n for n in names if _changes(stores, n)] for place, names in found.items()}
    place = _place(changing if any(changing.values()) else found)
    if not found[place] and not steady:
        raise ConfigError(f"{path} has a mesh, but no values on its points or cells.")
    for other, names in found.items():
        draft.reasons |= dict.fromkeys(names, f"on the {other}, but the model uses the {place}")
    for name in changing[place]:
        if (
            _arrays(stores, name)[-1].dtype.kind != "f"
            and not steady
            and _keeps_nodes(stores, name)
        ):
            draft.reasons[name] = "integers that change, such as labels"
            found[place].remove(name)
    if (axes := stores[-1].ask("grid_axes", place)) is None:
        _add_graph(draft, stores, place, found[place], steady=steady)
    else:
        _add_grid(draft, stores[-1], place, axes, found[place])
    _add_numbers(draft, stores)
    if steady:
        _add_design(draft, stores, changing[place])


def _add_numbers(draft: Draft, stores: Sequence[VtkStore]) -> None:
    """Declare the field data that may differ between simulations."""
    for name in stores[-1].ask("field_names"):
        key, values = name.rpartition("/")[2], _arrays(stores, name)[-1]
        is_vector = values.ndim == 1 and values.size <= MAX_COLUMNS and PARAMETERS.fullmatch(key)
        if key.lower() in ("time", "timevalue") and "time" in draft.keys:
            draft.reasons[name] = COORDINATE
        elif not np.isfinite(values).all() or not (values.size == 1 or is_vector):
            draft.reasons[name] = "neither on the mesh nor a single finite number"
        elif is_label(key, values) or BOOKKEEPING.fullmatch(key) or FLAGS.fullmatch(key):
            draft.reasons[name] = BY_NAME
        elif "files" not in draft.keys:
            draft.reasons[name] = DRIFTING if _changes(stores, name) else CONSTANT
        elif values.size == 1:
            draft.tentative.add(declare(draft.section("parameters"), name, []))
        else:
            section = draft.section("parameters")
            for i in range(values.size):
                declare(section, name, ["component"], f"{key}_{i}", components=[i])


def _is_derived(stores: Sequence[VtkStore], name: str) -> bool:
    """Return whether an array is a flag, or the magnitude of another."""
    vector = re.sub(r"(?i)[_ ]?magnitude$", "", name)
    is_magnitude = vector != name and stores[-1].info(vector) is not None
    return is_magnitude or bool(FLAGS.fullmatch(name.partition("/")[2]))


def _keeps_nodes(stores: Sequence[VtkStore], name: str) -> bool:
    """Return whether the mesh keeps its nodes, so that a change of values is one of the data."""
    return not _changes(stores, f"{'points' if name.startswith('point') else 'cells'}/edges")


def _add_design(draft: Draft, stores: Sequence[VtkStore], changing: Sequence[str]) -> None:
    """Choose the targets of steady designs."""
    mesh = draft.keys.get("points", {}).get("mesh", {}).get("records")
    for key, spec in (mesh or draft.keys.get("fields", {})).items():
        spec.pop("static", None)  # a new design has nothing else
        array = spec["array"]
        is_result = array in changing and _arrays(stores, array)[-1].dtype.kind == "f"
        if is_result and key != INPUT and not GEOMETRY.fullmatch(key):
            draft.targets.append(f"mesh/{key}" if mesh else key)
    draft.targets += filter(RESULTS.search, draft.keys.get("parameters", ()))


def _place(names: Mapping[str, Sequence[str]]) -> str:
    """Prefer the points, unless they only repeat the cells' arrays, interpolated for viewing."""
    cells, points = ({name.partition("/")[2] for name in names[at]} for at in ("cells", "points"))
    return "cells" if points <= cells else "points"


def _is_steady_case(file: Path) -> bool:
    case = openfoam_case(file)
    schemes = case.glob("system/fvSchemes") if case else ()
    return any(re.search(rb"default\s+steadyState", one.read_bytes()) for one in schemes)


def _sample(path: Path, engine: str, draft: Draft, meaning: str | None) -> list[VtkStore]:
    """Read some designs or outputs of one trajectory, and declare how the outputs are ordered."""
    files = existing_files(path, engine)
    first = RemoteFile(files[0])
    if meaning != "time" and _is_steady_case(files[0]):
        draft.note_order("the solver is steady, so its times are iterations")
        draft.cases = files if len(files) > 1 else []
    has_times = len(first.times) > 1 and not draft.cases
    start_alike = has_times and len(files) > 1 and RemoteFile(files[1]).times[0] == first.times[0]
    if meaning == "trajectory" or start_alike or draft.cases:
        draft.keys["files"] = "trajectories"
        files = files[:1] if has_times else files
    init = partial(billow_command, "init", "--from", path, "--axes")
    designs = f"If each file is a steady design of its own, use: {init('trajectory')}"
    try:
        files = files if "files" in draft.keys else in_order(path, files)
    except ConfigError as e:
        raise ConfigError(f"{e} {designs}") from e
    graphs = graph_cache()
    stores: list[VtkStore] = []
    errors = []
    for file in _spread(files):
        try:
            opened = first if file == first.path else RemoteFile(file)
            chosen = _spread(opened.times) if len(files) == 1 else opened.times[:1]
            chosen = opened.times[-1:] if draft.cases else chosen
            stores.extend(VtkStore(opened, time, graphs) for time in chosen)
        except DataError as e:  # a running solver may be writing the last one
            errors.append(e)
    if not stores:
        raise errors[0]
    times = [float(time) for time in _arrays(stores, "time")]
    if "files" in draft.keys and not has_times:
        return stores
    if len(times) < len(stores):
        has_mesh = any(edges.size for edges in _arrays(stores, "points/edges"))
        if meaning is None and has_mesh and _changes(stores, "points/position"):
            raise ConfigError(
                f"{path} has no times, and its files have different meshes.\n  {designs}\n"
                f"  If they are a time series in the order of their names, use: {init('time')}"
            )
        note = "the data has no time, so the files are read in the order of their names"
        if meaning:
            draft.notes.append(note)
        else:
            draft.note_order(f"{note}. {designs}")
    elif all(a < b for a, b in pairwise(times)):
        draft.keys["time"] = "time"
    else:
        raise ConfigError(
            f"{path}: the times of its files do not increase with their names. If each holds one "
            f"rank's part, give the .pvd or .pvtu files that list them. {designs}"
        )
    return stores


def _spread[T](items: Sequence[T]) -> list[T]:
    return [
        items[i] for i in np.unique(np.linspace(0, len(items) - 1, SAMPLED).round().astype(int))
    ]


def _arrays(stores: Sequence[VtkStore], name: str) -> list[Array]:
    return [array for store in stores if (array := store.array(name)) is not None]


def _values(draft: Draft, stores: Sequence[VtkStore], place: str) -> list[str]:
    """Return the physical arrays on the points or cells, and note why the others are not."""
    *earlier, last = (store.ask("values_at", place) for store in stores)
    draft.reasons |= {n: "not in the last output" for own in earlier for n in own if n not in last}
    for name in last:
        if BOOKKEEPING.fullmatch(name.partition("/")[2]):
            draft.reasons[name] = BY_NAME
        elif not _arrays(stores[-1:], name):
            draft.reasons[name] = "only on a boundary patch"
    return [name for name in last if name not in draft.reasons]


def _changes(stores: Sequence[VtkStore], name: str, rows: Array | slice = slice(None)) -> bool:
    first, *later = _arrays(stores, name) or [np.zeros(0)]
    return any(
        array.shape != first.shape or not np.array_equal(array[rows], first[rows], equal_nan=True)
        for array in later
    )


def _add_grid(
    draft: Draft, store: VtkStore, place: str, axes: Sequence[str], names: Sequence[str]
) -> None:
    fields = draft.section("fields")
    for name in names:
        components = ["component"] * (_arrays([store], name)[0].ndim - len(axes))
        declare(fields, name, [*axes, *components])
    for axis in axes:
        name = draft.section("coordinates")[axis] = f"{place}/{axis}"
        if not uniform_spacing(_arrays([store], name)[0]):
            declare(fields, name, [axis], static=True)
            draft.notes.append(f"{name} is not evenly spaced, so the model gets it as a field")


def _add_graph(
    draft: Draft, stores: Sequence[VtkStore], place: str, names: Sequence[str], *, steady: bool
) -> None:
    position, edges = f"{place}/position", f"{place}/edges"
    if not _arrays(stores[-1:], edges)[0].size:
        records = draft.section("points", "particles", "records")
        for name in (position, *names):
            declare(records, name, ["point", "component"])
        return
    extents = np.max([np.ptp(array, axis=0) for array in _arrays(stores, position)], axis=0)
    axes = np.flatnonzero(extents > NEGLIGIBLE * extents.max()).tolist()
    flat = axes if len(axes) < len(extents) else []
    records = draft.section("points", "mesh", "records")
    draft.section("points", "mesh").update(cells=edges, cell_type="line", start_index=0)
    declare(records, position, ["point", "component"], static=True, components=flat)
    moves = steady or _changes(stores, position)
    has_ids = not steady and len(_arrays(stores, f"{place}/id")) == len(stores)
    if has_ids:
        declare(records, f"{place}/id", ["point"], static=True)
        draft.section("points", "mesh")["ghosts"] = f"{place}/duplicate"
    if steady and np.ptp(_arrays(stores[-1:], f"{place}/normal")[0], axis=0)[axes].any():
        declare(records, f"{place}/normal", ["point", "component"], components=flat)
    patches = {}
    for name in stores[-1].ask("patches_at", place):
        if not (mask := _arrays(stores, name)[-1]).all():
            declare(records, name, ["point"], f"on_{name.rpartition('/')[2]}", static=True)
            patches[f"mesh/{[*records][-1]}"] = mask != 0
    for name in names:
        in_plane = flat if _lies_in(_arrays(stores, name), flat) else []
        declare(records, name, ["point", "component"], components=in_plane)
        if patches and len(stores) == SAMPLED and not moves and _changes(stores, name):
            fixed = [key for key, rows in patches.items() if not _changes(stores, name, rows)]
            draft.prescribed |= {f"mesh/{[*records][-1]}": fixed} if fixed else {}
    if draft.prescribed:
        draft.notes.append("values that stay the same on a patch are `prescribed`, not predicted")


def _lies_in(vectors: Sequence[Array], axes: list[int]) -> bool:
    """Return whether vectors have three components, of which only those along `axes` count."""
    if not axes or vectors[-1].shape[1:] != (3,):
        return False
    sizes = np.max([np.abs(np.nan_to_num(array)).max(axis=0) for array in vectors], axis=0)
    return bool(np.delete(sizes, axes).max() <= NEGLIGIBLE * sizes.max())
