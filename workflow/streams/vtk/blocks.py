"""The blocks of a dataset, as NumPy arrays and without the ghost cells of other ranks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import pyvista
from scipy import sparse
from vtkmodules.vtkCommonDataModel import vtkGenericCell
from vtkmodules.vtkFiltersGeometry import vtkGeometryFilter

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.layouts.store import NUMERIC

GHOSTS = "vtkGhostType"
FOREIGN_POINT = 1 | 2  # its flags for a duplicate or hidden point
FOREIGN_CELL = 1 | 8 | 32  # and for a duplicate, refined or hidden cell


def leaves(dataset: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the datasets in a composite one that have points, with the names of their blocks."""
    if isinstance(dataset, pyvista.MultiBlock):
        for i in range(len(dataset)):
            yield from leaves(dataset[i], dataset.get_block_name(i) or name)
    elif isinstance(dataset, pyvista.PartitionedDataSet):
        for part in dataset:
            yield from leaves(part, name)
    elif dataset is not None and dataset.n_points:
        yield name, dataset


def numeric_arrays(data: Any) -> dict[str, Array]:
    """Return the numeric arrays of a dataset's point, cell or field data."""
    arrays = {name: np.asarray(data[name]) for name in data.keys()}  # noqa: SIM118
    return {name: array for name, array in arrays.items() if array.dtype.kind in NUMERIC}


@dataclass(frozen=True)
class Block:
    """An unstructured grid of PyVista, and its name."""

    name: str
    grid: Any

    @classmethod
    def of(cls, name: str, dataset: Any) -> Block:
        grid = dataset.cast_to_unstructured_grid()
        nodes = np.asarray(grid.cell_connectivity)
        if nodes.size and not 0 <= nodes.min() <= nodes.max() < grid.n_points:
            raise DataError("a cell has a point that does not exist")
        if GHOSTS in grid.cell_data:
            is_own = np.asarray(grid.cell_data[GHOSTS]) & FOREIGN_CELL == 0
            grid = grid if is_own.all() else grid.extract_cells(is_own)
        return cls(name, grid)

    @cached_property
    def points(self) -> Array:
        return np.asarray(self.grid.points)

    @cached_property
    def point_data(self) -> dict[str, Array]:
        return numeric_arrays(self.grid.point_data)

    @cached_property
    def cell_data(self) -> dict[str, Array]:
        return numeric_arrays(self.grid.cell_data)

    @cached_property
    def incidence(self) -> Any:
        """A sparse matrix (cells, points) with a one for each point of each cell."""
        nodes = np.asarray(self.grid.cell_connectivity)
        starts = np.asarray(self.grid.GetCells().GetOffsetsArray())
        shape = self.grid.n_cells, len(self.points)
        return sparse.csr_array((np.ones(len(nodes), np.int32), nodes, starts), shape=shape)

    @cached_property
    def dimensions(self) -> Array:
        """The dimension of each cell: 0 for a vertex, up to 3 for a solid."""
        types = np.asarray(self.grid.celltypes)
        table = np.zeros(256, np.int8)
        cell = vtkGenericCell()
        for number in np.flatnonzero(np.bincount(types)):
            cell.SetCellType(int(number))
            table[number] = cell.GetCellDimension()
        return np.asarray(table[types])

    @property
    def dimension(self) -> int:
        return int(self.dimensions.max(initial=0))

    @cached_property
    def centres(self) -> Array:
        """The mean of each cell's points, (cells, 3)."""
        counts = np.diff(self.incidence.indptr).clip(min=1)
        return np.asarray(self.incidence @ self.points.astype(np.float64) / counts[:, None])

    def normals(self, data: str) -> Array:
        """Return the unit normals for "point_data" or "cell_data"; 0 unless this is a surface."""
        normals = np.zeros((len(self.points if data == "point_data" else self.dimensions), 3))
        if self.dimension == 2:
            bare = self.bare()
            getattr(bare, data)["row"] = np.arange(len(normals))
            faces = vtkGeometryFilter()
            faces.SetInputData(bare.extract_cells(self.dimensions == 2))
            faces.Update()
            surface: Any = pyvista.wrap(faces.GetOutput())
            found = getattr(surface.compute_normals(consistent_normals=False), data)
            normals[found["row"]] = found["Normals"]
        return normals

    def bare(self) -> Any:
        """Return the grid without its arrays."""
        bare = pyvista.UnstructuredGrid()
        bare.copy_structure(self.grid)
        return bare

    def sides(self) -> Array:
        """Return the pairs of points (pairs, 2) that an edge of a cell joins."""
        if not self.dimension:
            return np.zeros((0, 2), np.int64)
        bare = self.bare()
        bare.point_data["row"] = np.arange(len(self.points))
        edges = bare.extract_all_edges()
        return np.asarray(edges.point_data["row"])[np.reshape(edges.lines, (-1, 3))[:, 1:]]
