"""The layout of a source that VTK reads: fields on a regular grid, or else a graph."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from workflow.errors import ConfigError, DataError
from workflow.streams.files.libraries import VTK_CONTAINERS
from workflow.streams.files.queue import existing_files
from workflow.streams.layouts.fields import uniform_spacing
from workflow.streams.readers.vtk import in_order, open_file, read_store
from workflow.suggestion.layouts.draft import Draft, declare
from workflow.types import Array

if TYPE_CHECKING:
    from workflow.streams.vtk.store import GraphCache, VtkStore

T = TypeVar("T")
SAMPLED = 6  # outputs from the first to the last
NEGLIGIBLE = 1e-6  # of the largest component, in the direction that a flat mesh lacks
BOOKKEEPING = re.compile(
    r"vtk.*|(cell|point|patch|proc\w*|global\w*|pedigree\w*|implicit\w*|object|file|source\w*|"
    r"spectral\w*|bulk_\w*)[_ ]?(id|side)s?|rank|partition",
    re.I,
)


def prefers_vtk(path: Path, engine: str) -> bool:
    """Return whether to infer a layout for VTK. Billow reads a part of Exodus without it."""
    if engine == "vtk" or path.suffix in (".vtkhdf", ".cgns"):
        return True
    return path.suffix in VTK_CONTAINERS and importlib.util.find_spec("pyvista") is not None


def vtk_draft(path: Path, engine: str) -> tuple[Draft, dict[str, tuple[int, ...]]]:
    """Return a layout, and the shapes of the file's arrays.

    Raises:
        ConfigError: The files form no series, or have no values.
        DataError: None can be read.
    """
    draft = Draft()
    stores = _sample(path, engine, draft)
    found = {place: _values(stores, place) for place in ("cells", "points")}
    changing = {place: [n for n in names if _changes(stores, n)] for place, names in found.items()}
    place = _place(changing if any(changing.values()) else found)
    if not found[place]:
        raise ConfigError(f"{path} has a mesh, but no values on its points or cells.")
    for other, names in found.items():
        draft.reasons |= dict.fromkeys(names, f"on the {other}, but the model uses the {place}")
    for name in changing[place]:
        if _arrays(stores, name)[-1].dtype.kind != "f":
            draft.reasons[name] = "integers that change, such as labels"
            found[place].remove(name)
    if (axes := stores[-1].grid_axes(place)) is None:
        _add_graph(draft, stores, place, found[place])
    else:
        _add_grid(draft, stores[-1], place, axes, found[place])
    listed = (name for other in found for name in stores[-1].values_at(other))
    return draft, {name: info.shape for name in listed if (info := stores[-1].info(name))}


def _place(names: Mapping[str, Sequence[str]]) -> str:
    """Prefer the points, unless they only repeat the cells' arrays, interpolated for viewing."""
    cells, points = ({name.partition("/")[2] for name in names[at]} for at in ("cells", "points"))
    return "cells" if points <= cells else "points"


def _sample(path: Path, engine: str, draft: Draft) -> list[VtkStore]:
    """Read some outputs of the first trajectory, and declare how the outputs are ordered."""
    files = existing_files(path, engine)
    first = open_file(files[0])
    if len(files) > 1 and len(first.times) > 1 and open_file(files[1]).times[0] == first.times[0]:
        draft.keys["files"] = "trajectories"
        files = files[:1]
    graphs: GraphCache = {}
    stores: list[VtkStore] = []
    errors = []
    for file in _spread(in_order(path, files)):
        try:
            opened = first if file == first.path else open_file(file)
            chosen = _spread(opened.times) if len(files) == 1 else opened.times[:1]
            stores.extend(read_store(opened, time, graphs) for time in chosen)
        except DataError as e:  # a running solver may be writing the last one
            errors.append(e)
    if not stores:
        raise errors[0]
    times = [float(time) for time in _arrays(stores, "time")]
    if len(times) < len(stores):
        draft.notes.append(
            "the data has no time, so the files are read in the order of their names"
        )
    elif all(a < b for a, b in pairwise(times)):
        draft.keys["time"] = "time"
    else:
        raise ConfigError(
            f"{path}: the times of its files do not increase with their names. If each holds one "
            "rank's part, give the .pvd or .pvtu files that list them."
        )
    return stores


def _spread(items: Sequence[T]) -> list[T]:
    return [
        items[i] for i in np.unique(np.linspace(0, len(items) - 1, SAMPLED).round().astype(int))
    ]


def _arrays(stores: Sequence[VtkStore], name: str) -> list[Array]:
    return [array for store in stores if (array := store.array(name)) is not None]


def _values(stores: Sequence[VtkStore], place: str) -> list[str]:
    names = (name for name in stores[-1].values_at(place) if _arrays(stores[-1:], name))
    return [name for name in names if not BOOKKEEPING.fullmatch(name.partition("/")[2])]


def _changes(stores: Sequence[VtkStore], name: str, rows: Array | slice = slice(None)) -> bool:
    first, *later = _arrays(stores, name)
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


def _add_graph(draft: Draft, stores: Sequence[VtkStore], place: str, names: Sequence[str]) -> None:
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
    moves = _changes(stores, position)
    if moves:
        draft.notes.append("the mesh moves, and the model gets its positions at the target's time")
    patches = {}
    for name in stores[-1].patches_at(place):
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
