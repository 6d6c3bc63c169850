"""A dataset as named arrays.

    point_data/NAME, cell_data/NAME, field_data/NAME   the file's arrays
    time                                               if the file states it

A regular grid has its arrays in the order z, y, x, without axes of one entry, and the vectors
`points/x` and `cells/x` (also y, z). Any other mesh has these, for `points` and for `cells`:

    points/position        (nodes, 3)
    points/edges           (edges, 2)
    points/boundary/NAME   (nodes,), 1 on that patch and 0 elsewhere
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
import pyvista

from workflow.errors import DataError
from workflow.streams.layouts.store import ArrayInfo, FileStore
from workflow.streams.openpmd.schema import AXES
from workflow.streams.vtk import graphs
from workflow.streams.vtk.blocks import (
    GHOSTS,
    HIDDEN_CELL,
    HIDDEN_POINT,
    Block,
    leaves,
    numeric_arrays,
)
from workflow.types import Array

DATA = {"points": "point_data", "cells": "cell_data"}  # by place
GraphCache = dict[str, tuple[str, graphs.Graph]]  # by place, with its structure


class VtkStore(FileStore):
    """The arrays of one output. A graph is built only if one of its arrays is asked for.

    Args:
        dataset: What a reader of PyVista returns.
        time: Its time.
        cache: Pass the same dict for all outputs of a source.

    Raises:
        DataError: The dataset is empty.
    """

    def __init__(self, dataset: Any, time: float | None, cache: GraphCache) -> None:
        super().__init__()
        self._leaves = list(leaves(dataset))
        if not self._leaves:
            raise DataError("It has no points.")
        self._cache = cache
        self._vectors = _grid_vectors(self._leaves[0][1]) if len(self._leaves) == 1 else None
        fields = numeric_arrays(self._leaves[0][1].field_data)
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
        flag = HIDDEN_CELL if place == "cells" else HIDDEN_POINT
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

    def _describe(self, name: str) -> ArrayInfo | None:
        array = self.array(name)
        return None if array is None else ArrayInfo(shape=array.shape, dtype=array.dtype)

    def attributes_of(self, owner: str) -> dict[str, Any]:
        return {}

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        return np.array(self._arrays[name][where], order="C")

    def close(self) -> None:
        """Do nothing: the dataset is in memory."""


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
    product = np.stack(np.meshgrid(*vectors[::-1], indexing="ij")[::-1], axis=-1)
    return vectors if np.array_equal(points, product) else None
