"""A table of points in an output, as openPMD particle species."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from workflow.data.types import DIMENSIONLESS, LENGTH, Array
from workflow.errors import DataError
from workflow.streams.layouts.cells import CellBlock, cell_centres, read_cells
from workflow.streams.layouts.edges import edges_of, neighbours_of
from workflow.streams.layouts.outputs import Output
from workflow.streams.layouts.spec import EDGES
from workflow.streams.layouts.view import ArrayView
from workflow.streams.openpmd.schema import AXES, UNIT_LABEL
from workflow.streams.openpmd.step import Span


@dataclass
class EdgeCache:
    """The edges of the latest mesh, which rarely changes."""

    cells: Sequence[CellBlock] = ()
    edges: Array | None = None

    def has(self, cells: Sequence[CellBlock]) -> bool:
        pairs = zip(cells, self.cells, strict=False)
        return bool(self.cells) and all(np.array_equal(a.nodes, b.nodes) for a, b in pairs)


class Points:
    """The records of one table without ghosts, sorted by "id", and the edges between its rows.

    Attributes:
        lengths: The length of each path, such as "atoms/position/x" or "mesh_edges/source".
        cells: Those of a mesh. They refer to the table's rows or, if it has any, its `corners`.

    Raises:
        DataError: The arrays do not describe one set of points.
    """

    def __init__(self, output: Output, species: str, cache: EdgeCache) -> None:
        self._output, self._species = output, species
        self._table = table = output.layout.points[species]
        self._views = {k: view for k, spec in table.records.items() if (view := output.view(spec))}
        self._components: dict[str, tuple[str, int]] = {}
        self._whole: dict[str, Array] = {}  # components that had to be read in full
        self.cells: list[CellBlock] = []
        self.corners: list[Array] = []
        self.lengths: dict[str, int] = {}
        counts = {view.name: view.lengths["point"] for view in self._views.values()}
        if len(set(counts.values())) > 1:
            listed = ", ".join(f"{name} has {n}" for name, n in counts.items())
            raise DataError(f"The records of {species} differ in their number of points: {listed}.")
        if not counts:
            return
        self._stored = max(counts.values())
        for key, view in self._views.items():
            for suffix, component in zip(_suffixes(key, view), view.components, strict=True):
                self._components[f"{species}/{key}{suffix}"] = key, component
        self._padded = "id" in self._views and self._views["id"].decoded.has_fill_value
        count = len(self._owned) if self._padded or table.ghosts is not None else self._stored
        self.lengths = dict.fromkeys(self._components, count)
        if table.cells:
            cells = self.cells = self._cells()
            self.corners = [output.required(species, n).ravel() for n in table.node_positions]
            for axis, name in zip(AXES, table.node_positions, strict=False):
                centres = cell_centres(output, species, name, cells[0].nodes)
                self._whole[f"{species}/position/{axis}"] = centres
            for end, values in zip(("source", "target"), self._edges(cells, cache), strict=True):
                self._whole[f"{species}{EDGES}/{end}"] = values
            self.lengths |= {path: len(values) for path, values in self._whole.items()}

    def attributes(self) -> dict[str, Any]:
        """Return the attributes of the records, by their path relative to the particles' group."""
        found: dict[str, Any] = {}
        for path in self.lengths:
            species, record, *_ = path.split("/")
            dimension = LENGTH if record == "position" else DIMENSIONLESS
            found[f"{species}/{record}/unitDimension"] = np.array(dimension)
            found[f"{species}/{record}/timeOffset"] = np.array(0.0)
            found[f"{path}/unitSI"] = np.array(1.0)
        for key, view in self._views.items():
            if view.unit:
                found[f"{self._species}/{key.partition('/')[0]}/{UNIT_LABEL}"] = view.unit
        return found

    def itemsize(self, path: str) -> int:
        if path in self._whole:
            return self._whole[path].itemsize
        return self._views[self._components[path][0]].info.dtype.itemsize

    def fetch(self, path: str, span: Span) -> Array:
        """Read a range of rows. Only a table that keeps its stored order is read in part."""
        (start,), (count,) = span
        if path not in self._whole:
            key, component = self._components[path]
            if self._rows is None:
                return self._read(key, [component], start, count)[0]
            paths = {p: c for p, (k, c) in self._components.items() if k == key}
            columns = self._read(key, list(paths.values()), 0, self._stored)
            self._whole |= {p: c[self._rows] for p, c in zip(paths, columns, strict=True)}
        return self._whole[path][start : start + count].copy()

    def _read(self, key: str, components: list[int], start: int, count: int) -> list[Array]:
        view = self._views[key]
        span = view.request({**self._output.where, "point": (start, count)}, components)
        (array,) = self._output.store.fetch([(view.name, span)])
        array = _as_ids(array, view) if key == "id" else view.decoded(array)
        return view.split(array, ["point"], components)

    @cached_property
    def _owned(self) -> Array:
        """The stored rows that are neither ghosts nor unused, as a fill value for the id says."""
        used = np.ones(self._stored, bool)
        if self._padded:
            used = ~np.isnan(self._views["id"].decoded(self._ids))
        if self._table.ghosts is None:
            return np.flatnonzero(used)
        ghosts = self._output.required(f"points.{self._species}.ghosts", self._table.ghosts).ravel()
        if len(ghosts) != self._stored:
            raise DataError(
                f"{self._table.ghosts} has {len(ghosts)} values for {self._stored} points."
            )
        return np.flatnonzero(used & (ghosts == 0))

    @cached_property
    def _ids(self) -> Array:
        if "id" not in self._views:
            name = self._table.records["id"].array
            raise self._output.outputs.missing(f"points.{self._species}.records.id", name)
        return self._read("id", [self._views["id"].components[0]], 0, self._stored)[0]

    @cached_property
    def _rows(self) -> Array | None:
        """The stored row of each point, or None if the rows are used as they are stored."""
        if "id" not in self._table.records:
            return None if self._table.ghosts is None else self._owned
        rows: Array = self._owned[np.argsort(self._ids[self._owned], kind="stable")]
        ids = self._ids[rows]
        if (repeated := ids[1:][ids[1:] == ids[:-1]]).size:
            raise DataError(
                f"{self._species} has the id {repeated[0]} more than once. Declare its 'ghosts', "
                "or give that record another name than 'id'."
            )
        return rows

    def _cells(self) -> list[CellBlock]:
        output, species, table = self._output, self._species, self._table
        ranks = output.store.spans(next(iter(self._views.values())).name)
        if table.rows == "nodes":
            blocks = read_cells(output, species, self._stored, ranks)
            return [CellBlock(shape, self._sorted_rows(nodes)) for shape, nodes in blocks]
        key = f"points.{species}.node_positions"
        sizes = (output.required(key, name).size for name in table.node_positions)
        (block,) = read_cells(output, species, min(sizes, default=None), ranks)
        if len(block.nodes) != self._stored:
            raise DataError(f"{table.cells} has {len(block.nodes)} cells for {self._stored} rows.")
        return [block]

    def _sorted_rows(self, cells: Array) -> Array:
        """Convert stored rows to those of the table, which has no ghosts and is sorted by id."""
        if self._rows is None:
            return cells
        owners, ids = self._ids[self._rows], self._ids[cells]
        rows = np.searchsorted(owners, ids)
        if (np.append(owners, -1)[rows] != ids)[cells >= 0].any():
            raise DataError(f"{self._table.cells} refers to a ghost whose id no other point has.")
        return np.where(cells < 0, cells, rows)

    def _edges(self, cells: Sequence[CellBlock], cache: EdgeCache) -> Array:
        if cache.edges is None or not cache.has(cells):
            connect = edges_of if self._table.rows == "nodes" else neighbours_of
            edges = np.concatenate([connect(nodes, shape) for shape, nodes in cells], axis=1)
            cache.edges = edges_of(edges.T, "line") if len(cells) > 1 else edges
            cache.cells = cells
        return cache.edges


def _as_ids(stored: Array, view: ArrayView) -> Array:
    if stored.dtype.kind == "f" and np.isnan(stored).any():
        if view.spec.fill_value is None:
            raise DataError(f"{view.name} has ids that were never written. Give it a fill_value.")
        stored = np.nan_to_num(stored, nan=view.spec.fill_value)
    return stored.astype(np.int64)


def _suffixes(record: str, view: ArrayView) -> list[str]:
    count = len(view.components)
    if "/" in record and count > 1:
        raise DataError(f"source.layout reads {count} components of {view.name} as {record}.")
    if count == 1 and record != "position":
        return [""]
    if count <= len(AXES):
        return [f"/{axis}" for axis in AXES[:count]]
    return [f"/{i:0{len(str(count - 1))}}" for i in range(count)]
