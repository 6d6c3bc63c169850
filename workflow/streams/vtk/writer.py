"""Write a series that ParaView opens: a .pvd file, and a folder with one file per output."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pyvista

from workflow.errors import StreamError
from workflow.types import Array


def graph_dataset(positions: Array, edges: Array, values: Mapping[str, Array]) -> Any:
    """Return lines along edges (2, edges), for positions (axes, nodes) and values (nodes, n)."""
    points = np.zeros((positions.shape[1], 3))
    points[:, : len(positions)] = positions.T
    ends = edges[:, edges[0] < edges[1]].T.astype(np.int64)
    dataset = pyvista.PolyData(points, lines=np.insert(ends, 0, 2, axis=1).ravel())
    return _with_values(dataset, values)


def grid_dataset(
    origin: Sequence[float], spacing: Sequence[float], values: Mapping[str, Array]
) -> Any:
    """Return an image with values (z, y, x, n) at its points. The others are (x, y, z)."""
    shape = next(iter(values.values())).shape[-2::-1]
    missing = 3 - len(shape)
    dataset = pyvista.ImageData(
        dimensions=(*shape, *[1] * missing),
        origin=(*origin, *[0.0] * missing),
        spacing=(*spacing, *[1.0] * missing),
    )
    return _with_values(dataset, values)


def _with_values(dataset: Any, values: Mapping[str, Array]) -> Any:
    for name, array in values.items():
        rows = array.reshape(-1, array.shape[-1])
        dataset.point_data[name] = rows[:, 0] if rows.shape[1] == 1 else rows
    return dataset


class SeriesWriter:
    """Replaces the .pvd file after each output, so that it lists only complete files."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._root = ElementTree.Element("VTKFile", type="Collection", version="0.1")
        self._collection = ElementTree.SubElement(self._root, "Collection")
        self._outputs = 0

    def put(self, time_s: float, datasets: Sequence[Any]) -> None:
        """Write the parts of one output. Raise StreamError if that fails."""
        folder = self._path.with_suffix("")
        torn = self._path.with_name(f".{self._path.name}.torn")
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for part, dataset in enumerate(datasets):
                suffix = ".vti" if isinstance(dataset, pyvista.ImageData) else ".vtp"
                name = f"{self._outputs:06}_{part}{suffix}"
                dataset.save(folder / name)
                entry = {"timestep": repr(time_s), "part": str(part)}
                ElementTree.SubElement(
                    self._collection, "DataSet", entry, file=f"{folder.name}/{name}"
                )
            ElementTree.ElementTree(self._root).write(torn, xml_declaration=True, encoding="utf-8")
            torn.replace(self._path)
        except OSError as e:
            raise StreamError(f"{self._path} cannot be written: {e}.") from e
        self._outputs += 1
