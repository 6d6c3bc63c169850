"""What VTK does not show of a CGNS file in HDF5: its numbers, and the arrays that it skips."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from workflow.data.types import Array
from workflow.streams.layouts.store import as_attribute

VALUES = " data"  # the dataset of a node
STRUCTURE = ("GridCoordinates_t", "Elements_t", "BaseIterativeData_t", "ZoneIterativeData_t")


class CgnsTree:
    """The data arrays of a file, apart from those of its meshes and times. Keys are their paths.

    Attributes:
        numbers: The single numbers outside of flow solutions.
        without_zones: The names of the bases that have no mesh.
    """

    def __init__(self, path: Path) -> None:
        self.numbers: dict[str, Array] = {}
        self.without_zones: set[str] = set()
        self._fields: dict[str, tuple[str, str, str]] = {}  # zone, location and name
        self._others: list[str] = []
        if not h5py.is_hdf5(path):
            return
        with h5py.File(path, "r", locking=False) as file:
            for base in _children(file):
                if not any(_label(child) == "Zone_t" for child in _children(base)):
                    self.without_zones.add(base.name[1:])
                self._walk(base, base.name[1:])

    def _walk(self, node: Any, path: str) -> None:
        for child in _children(node):
            name = child.name.rpartition("/")[2]
            if _label(child) in STRUCTURE:
                continue
            if _label(child) != "DataArray_t" or VALUES not in child:
                self._walk(child, f"{path}/{name}")
            elif _label(node) == "FlowSolution_t":
                self._fields[f"{path}/{name}"] = path.rpartition("/")[0], _location(node), name
            elif child[VALUES].size == 1 and child[VALUES].dtype.itemsize > 1:  # bytes are text
                self.numbers[f"{path}/{name}"] = np.ravel(child[VALUES])
            else:
                self._others.append(f"{path}/{name}")

    def unread(self, base: str, found: Collection[str], outputs: int) -> dict[str, str]:
        """Return why arrays are not among those that VTK has `found` in a base."""
        reasons = dict.fromkeys(self._others, "neither a flow solution nor a single number")
        repeats = Counter(self._fields.values())
        for path, field in self._fields.items():
            if not path.startswith(f"{base}/"):
                continue
            _, location, name = field
            data = {"Vertex": "point_data", "CellCenter": "cell_data"}.get(location)
            vector = name[:-1].rstrip("_") if name.endswith(("X", "Y", "Z")) else name
            if f"{data}/{name}" not in found and f"{data}/{vector}" not in found:
                reasons[path] = "in a flow solution that VTK does not read"
            elif repeats[field] > outputs:
                reasons[path] = "named like an array of another solution; VTK reads one of them"
        return reasons


def _children(node: Any) -> Iterator[Any]:
    children = (node.get(name) for name in node)
    return (child for child in children if isinstance(child, h5py.Group))


def _label(node: Any) -> str:
    return str(as_attribute(node.attrs.get("label", "")))


def _location(solution: Any) -> str:
    stated = solution.get(f"GridLocation/{VALUES}")
    return "Vertex" if stated is None else str(as_attribute(stated[()].tobytes()))
