"""Present an ADIOS2 step without openPMD metadata as an openPMD iteration.

Every variable becomes a dimensionless scalar mesh and keeps its axis order. The largest array
defines a grid of unit cells, and its blocks are the boxes. Nothing relates arrays of other shapes
to that grid, so they are never split.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from workflow.data.types import DIMENSIONLESS, Array
from workflow.streams.openpmd.schema import AXES, BASE, MESHES, SNAPSHOT, encoding_attributes
from workflow.streams.openpmd.step import DOOR, ListedStep, Span, StreamStep, StreamWarnings


def is_plain(step: StreamStep) -> bool:
    """Return whether a step has no openPMD metadata at all, as opposed to incomplete metadata."""
    if step.attribute("/openPMD") is not None or DOOR in step.variables():
        return False
    return not any(name.startswith(("__openPMD", "/basePath")) for name in step.attributes())


class PlainStep(ListedStep):
    """A `StreamStep` that adds openPMD names and attributes to a plain one."""

    def __init__(self, step: StreamStep, *, iteration: int, notices: StreamWarnings) -> None:
        self._step = step
        self._names: dict[str, str] = {}  # openPMD path -> variable
        for name in sorted(step.variables(), key=lambda name: (name.count("/"), name)):
            record = name.strip("/").replace("/", "_")
            while BASE + MESHES + record in self._names:
                record += "_"
            if record != name.strip("/"):
                notices.warn(name, f"the variable {name} is read as the record {record}")
            self._names[BASE + MESHES + record] = name
        shapes = {name: step.shape(name) for name in self._names.values()}
        grids = [shape for shape in shapes.values() if 0 < len(shape) <= len(AXES)]
        grid = max(grids, key=math.prod, default=None)
        # Several boxes would each get a full copy of a distributed array that is not on the grid.
        self._one_box = any(
            len(set(step.spans(name))) > 1 for name, s in shapes.items() if s and s != grid
        )
        self._attributes: dict[str, Any] = {
            "/software": "ADIOS2",
            **self._own_attributes(),
            **{n: v for n, v in encoding_attributes("variable_based").items() if n[0] == "/"},
            "/openPMD": "1.1.0",
            "/openPMDextension": np.array(0, np.uint32),
            "/meshesPath": MESHES,
            SNAPSHOT: np.array([iteration], np.uint64),
            BASE + "time": np.array(float(iteration)),
            BASE + "dt": np.array(1.0),
            BASE + "timeUnitSI": np.array(1.0),
        }
        for path, name in self._names.items():
            for key, value in _mesh_attributes(len(shapes[name]), shapes[name] == grid).items():
                self._attributes.setdefault(f"{path}/{key}", value)

    def _own_attributes(self) -> dict[str, Any]:
        """Attach the writer's attributes to their variable's record, or else to the root."""
        paths, found = {name: path for path, name in self._names.items()}, {}
        for name in self._step.attributes():
            owner, _, key = name.rpartition("/")
            root = "/" + name.strip("/").replace("/", "_")
            found[f"{paths[owner]}/{key}" if owner in paths else root] = self._step.attribute(name)
        return found

    def variables(self) -> Collection[str]:
        return self._names.keys()

    def shape(self, variable: str) -> tuple[int, ...]:
        return self._step.shape(self._names[variable])

    def itemsize(self, variable: str) -> int:
        return self._step.itemsize(self._names[variable])

    def spans(self, variable: str) -> list[Span]:
        shape = self.shape(variable)
        whole = [((0,) * len(shape), shape)]
        if self._one_box or not shape:
            return whole
        return list(dict.fromkeys(self._step.spans(self._names[variable]))) or whole

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        return self._step.fetch([(self._names.get(name, name), span) for name, span in wanted])


def _mesh_attributes(dimensions: int, on_grid: bool) -> dict[str, Any]:
    n = max(dimensions, 1)
    return {
        "geometry": "cartesian" if on_grid else "other",
        "axisLabels": list(AXES[:n][::-1]) if on_grid else [f"index{i}" for i in range(n)],
        "dataOrder": "C",
        "gridSpacing": np.ones(n),
        "gridGlobalOffset": np.zeros(n),
        "gridUnitSI": np.array(1.0),
        "position": np.zeros(n),
        "timeOffset": np.array(0.0),
        "unitDimension": np.array(DIMENSIONLESS),
        "unitSI": np.array(1.0),
    }
