"""A dataset as named arrays.

    point_data/NAME, cell_data/NAME, field_data/NAME   the file's arrays
    time                                               if the file states it

A regular grid has its arrays in the order z, y, x, without axes of one entry, and the vectors
`points/x` and `cells/x` (also y, z). Any other mesh has these, for `points` and for `cells`:

    points/position        (nodes, 3)
    points/edges           (edges, 2)
    points/boundary/NAME   (nodes,), 1 on that patch and 0 elsewhere
    points/normal          (nodes, 3), of surfaces
    points/id              (nodes,), if the file has global numbers
    points/duplicate       (nodes,), 1 where an earlier node has the same number
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial
from itertools import product
from typing import Any

import numpy as np
import pyvista

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.layouts.store import NOT_NUMERIC
from workflow.streams.openpmd.schema import AXES
from workflow.streams.vtk import graphs
from workflow.streams.vtk.blocks import (
    FOREIGN_CELL,
    FOREIGN_POINT,
    GHOSTS,
    Block,
    leaves,
    numeric_arrays,
)
from workflow.streams.vtk.files import VtkFile

DATA = {"points": "point_data", "cells": "cell_data"}  # by place
POSITION = "billow position"
GLOBAL_ID = re.compile(r"(vtk)?global_?(node|point|cell|element)?_?ids?", re.I)
GraphCache = dict[str, tuple[str, graphs.Graph]]  # by place, with its structure


class DatasetArrays:
    """The arrays of one output. A graph is built only if one of its arrays is asked for.

    Args:
        file: Has the output.
        time: One of its times.
        cache: Pass the same dict for all outputs of a source.
        base: One of the file's `bases`; by default the first.

    Raises:
        DataError: The dataset is empty.
    """

    def __init__(
        self, file: VtkFile, time: float | None, cache: GraphCache, base: str = ""
    ) -> None:
        self._unread = partial(file.unread, time, base)
        dataset, time = file.read(time, base)
        self._leaves = list(leaves(dataset))
        if not self._leaves:
            raise DataError("it has no points")
        self._cache = cache
        self._vectors = _grid_vectors(self._leaves[0][1]) if len(self._leaves) == 1 else None
        fields = _field_data(dataset, self._leaves) | file.numbers()
        self._arrays = {f"field_data/{name}": array for name, array in fields.items()}
        self._arrays |= {} if time is None else {"time": np.array(time)}
        self._makers: dict[str, Callable[[], Array]] = {}
        self._listed: set[str] = set()
        self._patches: dict[str, list[str]] = {}

    def grid_axes(self, place: str) -> list[str] | None:
        """Return the axes of the arrays on the "points" or "cells"; None for a graph."""
        if self._vectors is None:
            return None
        return [axis for axis, vector in self._coordinates(place).items() if len(vector) > 1][::-1]

    def names(self) -> Collection[str]:
        for place in DATA:
            self._list(place)
        return list({**self._arrays, **self._makers})

    def values_at(self, place: str) -> list[str]:
        """Return the names of the file's arrays on the "points" or "cells"."""
        data = DATA[place]
        names = (name for _, leaf in self._leaves for name in numeric_arrays(getattr(leaf, data)))
        return [f"{data}/{name}" for name in dict.fromkeys(names)]

    def field_names(self) -> list[str]:
        """Return the names of the field data."""
        return [name for name in self._arrays if name.startswith("field_data/")]

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shapes of the file's arrays, with the rows of all blocks."""
        found = {name: self._arrays[name].squeeze().shape for name in self.field_names()}
        for (_, leaf), data in product(self._leaves, DATA.values()):
            for name, array in numeric_arrays(getattr(leaf, data)).items():
                rows = found.get(f"{data}/{name}", (0,))[0]
                found[f"{data}/{name}"] = rows + len(array), *array.shape[1:]
        return found

    def unread(self) -> dict[str, str]:
        """Return why the file's other arrays are not offered."""
        shapes = self.shapes()
        reasons = self._unread(shapes)
        for (_, leaf), data in product(self._leaves, [*DATA.values(), "field_data"]):
            names = {f"{data}/{name}" for name in getattr(leaf, data)}
            reasons |= dict.fromkeys(names - shapes.keys(), NOT_NUMERIC)
        return reasons

    def rank(self) -> tuple[bool, int, int]:
        """Return whether the mesh has values, its dimension and its points, to compare bases."""
        dimension = max(block.dimension for block in self._parts)
        points = sum(len(block.points) for block in self._parts)
        return any(map(self.values_at, DATA)), dimension, points

    def patches_at(self, place: str) -> list[str]:
        """Return the names of the arrays that mark the boundary patches of a graph."""
        self._list(place)
        return self._patches[place]

    def array(self, name: str) -> Array | None:
        """Return a whole array, or None if there is none of this name."""
        for place, data in DATA.items():
            if name.startswith((f"{place}/", f"{data}/")):
                self._list(place)
        if name in self._makers:
            self._arrays[name] = self._makers.pop(name)()
        return self._arrays.get(name)

    def _list(self, place: str) -> None:
        if place not in self._listed:
            self._listed.add(place)
            if self._vectors is None:
                self._list_graph(place)
            else:
                self._list_grid(place)

    def _coordinates(self, place: str) -> dict[str, Array]:
        assert self._vectors is not None
        return {
            axis: (vector[1:] + vector[:-1]) / 2 if place == "cells" and len(vector) > 1 else vector
            for axis, vector in zip(AXES, self._vectors, strict=True)
        }

    def _list_grid(self, place: str) -> None:
        vectors = self._coordinates(place)
        shape = [len(vectors[axis]) for axis in self.grid_axes(place) or ()]
        arrays = numeric_arrays(getattr(self._leaves[0][1], DATA[place]))
        flag = FOREIGN_CELL if place == "cells" else FOREIGN_POINT
        is_hidden = arrays[GHOSTS] & flag != 0 if GHOSTS in arrays else np.array(False)
        for name, array in arrays.items():
            values = np.where(is_hidden, np.nan, array.T).T if is_hidden.any() else array
            self._arrays[f"{DATA[place]}/{name}"] = values.reshape(*shape, *array.shape[1:])
        self._arrays |= {f"{place}/{axis}": vector for axis, vector in vectors.items()}

    @cached_property
    def _parts(self) -> list[Block]:
        return [Block.of(name, leaf) for name, leaf in self._leaves]

    def _list_graph(self, place: str) -> None:
        blocks, on_points = self._parts, place == "points"
        structure = graphs.structure_of(blocks)
        if self._cache.get(place, ("",))[0] != structure:
            build = graphs.graph_of_points if on_points else graphs.graph_of_cells
            self._cache[place] = structure, build(blocks)
        graph = self._cache[place][1]
        self._arrays[f"{place}/edges"] = graph.edges
        self._makers[f"{place}/position"] = partial(
            graph.gather, blocks, lambda block: block.points if on_points else block.centres
        )
        marks = {f"{place}/boundary/{patch}": own for patch, own in graph.boundaries.items()}
        self._patches[place] = [*marks]
        self._makers |= {name: partial(own.astype, np.float32) for name, own in marks.items()}
        data = DATA[place]
        examples = {n: a for i in graph.blocks[::-1] for n, a in getattr(blocks[i], data).items()}
        for name, example in examples.items():
            of_block = partial(_values_or_nan, data, name, example.shape[1:])
            self._makers[f"{data}/{name}"] = partial(graph.gather, blocks, of_block)
            everywhere = all(name in getattr(blocks[i], data) for i in graph.blocks)
            if GLOBAL_ID.fullmatch(name) and everywhere:
                ids = self._makers[f"{place}/id"] = self._makers[f"{data}/{name}"]
                self._makers[f"{place}/duplicate"] = partial(_duplicates, ids)
        self._makers[f"{place}/normal"] = partial(graph.gather, blocks, lambda b: b.normals(data))

    def geometry(self, place: str) -> Any:
        """Return the dataset without patches and values, and with the `POSITION` of its nodes."""
        highest = max(block.dimension for block in self._parts)
        parts = []
        for block in (block for block in self._parts if block.dimension == highest):
            parts.append(block.bare())
            positions = block.points if place == "points" else block.centres
            getattr(parts[-1], DATA[place])[POSITION] = positions
        if self._vectors is not None and parts[0].n_cells == self._leaves[0][1].n_cells:
            parts[0] = self._leaves[0][1].copy()
            parts[0].clear_data()
            getattr(parts[0], DATA[place])[POSITION] = positions
        return pyvista.MultiBlock(parts).combine() if parts[1:] else parts[0]


def _field_data(dataset: Any, blocks: Sequence[tuple[str, Any]]) -> dict[str, Array]:
    """Return the field data of all blocks. Other values of a known name get their block's."""
    found: dict[str, Array] = {}
    for i, (block, leaf) in enumerate([*blocks, ("all", dataset)]):
        for name, array in numeric_arrays(getattr(leaf, "field_data", {})).items():
            if not np.array_equal(found.setdefault(name, array), array, equal_nan=True):
                found[f"{block or i}/{name}"] = array
    return found


def _duplicates(read_ids: Callable[[], Array]) -> Array:
    ids = read_ids()
    is_later = np.ones(len(ids), np.uint8)
    is_later[np.unique(ids, return_index=True)[1]] = 0
    return is_later


def _values_or_nan(data: str, name: str, row: tuple[int, ...], block: Block) -> Array:
    values: Array | None = getattr(block, data).get(name)
    if values is None:
        count = len(block.points if data == "point_data" else block.dimensions)
        return np.full((count, *row), np.nan, np.float32)
    if values.shape[1:] != row:
        raise DataError(f"The blocks differ in the number of components of {name}.")
    return values


def _grid_vectors(dataset: Any) -> Sequence[Array] | None:
    """Return x, y and z of a grid whose lines run along the axes, or None."""
    if isinstance(dataset, pyvista.RectilinearGrid):
        return [np.asarray(vector) for vector in (dataset.x, dataset.y, dataset.z)]
    if isinstance(dataset, pyvista.ImageData):
        if not np.array_equal(dataset.direction_matrix, np.eye(3)):
            return None
        indices = np.reshape(dataset.extent, (3, 2))
        axes = zip(dataset.origin, dataset.spacing, indices, strict=True)
        return [origin + step * np.arange(low, high + 1) for origin, step, (low, high) in axes]
    if not isinstance(dataset, pyvista.StructuredGrid):
        return None
    points = np.asarray(dataset.points).reshape(*dataset.dimensions[::-1], 3)
    vectors = [points[0, 0, :, 0], points[0, :, 0, 1], points[:, 0, 0, 2]]
    lattice = np.stack(np.meshgrid(*vectors[::-1], indexing="ij")[::-1], axis=-1)
    return vectors if np.array_equal(points, lattice) else None
