"""Write a series that ParaView opens: a .pvd file, and a folder with one file per output."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from xml.sax.saxutils import quoteattr

import numpy as np
import pyvista
from scipy.spatial import KDTree

from workflow.data.types import Array
from workflow.errors import StreamError
from workflow.streams.layouts.cells import CellBlock
from workflow.streams.layouts.edges import POLYGON, SIDES, VTK_NUMBERS
from workflow.streams.vtk.arrays import DATA, POSITION

HEAD = b'<?xml version="1.0" encoding="utf-8"?>\n<VTKFile type="Collection"><Collection>\n'
FOOT = b"</Collection></VTKFile>\n"
SUFFIXES = {"ImageData": ".vti", "RectilinearGrid": ".vtr", "StructuredGrid": ".vts"}


def mesh_dataset(points: Array, cells: Sequence[CellBlock]) -> Any:
    """Return a mesh of points (axes, nodes). Cells of a higher order keep only their corners."""
    rows, types = [], []
    for shape, nodes in cells:
        corners = nodes if shape == POLYGON else nodes[:, : np.max(SIDES[shape]) + 1]
        counted = np.column_stack([(corners >= 0).sum(axis=1), corners]).astype(np.int64)
        rows.append(counted[counted >= 0])
        types += [VTK_NUMBERS.get(shape, [pyvista.CellType.POLYGON])[0]] * len(nodes)
    in_space = np.pad(points.T.astype(np.float64), [(0, 0), (0, 3 - len(points))])
    return pyvista.UnstructuredGrid(np.concatenate(rows), np.array(types, np.uint8), in_space)


def grid_dataset(coordinates: Sequence[Array]) -> Any:
    """Return the grid with these vectors x, y and z, as an image if they are evenly spaced."""
    steps = [(vector[-1] - vector[0]) / max(1, len(vector) - 1) or 1.0 for vector in coordinates]
    pairs = zip(coordinates, steps, strict=True)
    if not all(step > 0 and np.allclose(np.diff(v), step, atol=0) for v, step in pairs):
        return pyvista.RectilinearGrid(*coordinates)
    origin = [vector[0] for vector in coordinates]
    return pyvista.ImageData(dimensions=[*map(len, coordinates)], origin=origin, spacing=steps)


def with_values(dataset: Any, place: str, values: Mapping[str, Array]) -> Any:
    """Put arrays (nodes, components) on a dataset's "points" or "cells"."""
    for name, rows in values.items():
        getattr(dataset, DATA[place])[name] = rows[:, 0] if rows.shape[1] == 1 else rows
    return dataset


def on_geometry(
    dataset: Any, place: str, positions: Array, axes: Sequence[int], values: Mapping[str, Array]
) -> Any:
    """Put the values at positions (`axes`, nodes) on a result of `DatasetArrays.geometry`."""
    wanted = np.asarray(getattr(dataset, DATA[place]).pop(POSITION))[:, list(axes)]
    rows: Any = slice(len(wanted))
    if not np.array_equal(positions.T[rows], wanted.astype(positions.dtype)):  # they were sorted
        rows = KDTree(positions.T).query(wanted)[1]
    return with_values(dataset, place, {name: array[rows] for name, array in values.items()})


class SeriesWriter:
    """Extends the .pvd file after each output, so that it lists only complete files."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._outputs = 0

    def put(self, time_s: float, datasets: Sequence[Any]) -> None:
        """Write the parts of one output. Raise StreamError if that fails."""
        folder = self._path.with_suffix("")
        entries = ""
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for part, dataset in enumerate(datasets):
                name = f"{self._outputs:06}_{part}{SUFFIXES.get(type(dataset).__name__, '.vtu')}"
                dataset.save(folder / name)
                file = quoteattr(f"{folder.name}/{name}")
                entries += f'<DataSet timestep="{float(time_s)!r}" part="{part}" file={file}/>\n'
            if not self._outputs:
                self._path.write_bytes(HEAD + FOOT)
            with self._path.open("r+b") as index:
                index.seek(-len(FOOT), os.SEEK_END)
                index.write(entries.encode() + FOOT)
        except OSError as e:
            raise StreamError(f"{self._path} cannot be written: {e}.") from e
        self._outputs += 1
