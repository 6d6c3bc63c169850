"""Read the cells of an unstructured mesh as rows of node numbers from 0, padded with -1."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.layouts.decoding import unit_label
from workflow.streams.layouts.edges import POLYGON, SIDES, shape_of, without_counts
from workflow.streams.layouts.outputs import Output, expand
from workflow.streams.layouts.store import warn_once
from workflow.streams.openpmd.step import Span


class CellBlock(NamedTuple):
    """Cells of one shape. `nodes` is (cells, nodes)."""

    shape: str
    nodes: Array


def read_cells(
    output: Output, species: str, nodes: int | None, ranks: Sequence[Span]
) -> list[CellBlock]:
    """Return the cells of a table of points.

    Args:
        nodes: The number of nodes, if it is known.
        ranks: The blocks in which they were written.

    Raises:
        DataError: The cells are missing, or refer to nodes that do not exist.
    """
    table = output.layout.points[species]
    blocks = []
    start: int | None = table.start_index
    for name, shape in table.cell_blocks():
        declared = output.outputs.attributes_of(expand(name, output.names)).get("start_index")
        if table.start_index is None and declared is not None:
            start = int(np.ravel(declared)[0])
        block = _read_block(output, species, name, shape)
        if block.shape != POLYGON:
            block = block._replace(nodes=without_counts(block.nodes, block.shape))
        blocks.append(block._replace(nodes=_across_ranks(output, name, block.nodes, ranks)))
    numbers = np.concatenate([block.nodes[block.nodes >= 0] for block in blocks])
    low, high = (numbers.min(), numbers.max()) if numbers.size else (-1, -1)
    where = f"{table.cells} has node numbers from {low} to {high}"
    if start is None:
        if low == 1 and nodes is not None and high < nodes:
            warn_once(
                species,
                f"{where} for {nodes} nodes, and is taken to count from 0. If it counts from 1, "
                f"set source.layout.points.{species}.start_index",
            )
        start = int(low >= 1 and high == nodes)
    blocks = [block._replace(nodes=np.maximum(block.nodes - start, -1)) for block in blocks]
    corners = (cells[:, :3] if shape == POLYGON else cells for shape, cells in blocks)
    if any((cells < 0).any() for cells in corners):
        raise DataError(f"{table.cells} has a cell with too few nodes that count from {start}.")
    if nodes is not None and high - start >= nodes:
        raise DataError(f"{where}, but {species} has {nodes} nodes that count from {start}.")
    return blocks


def _read_block(output: Output, species: str, name: str, shape: str) -> CellBlock:
    stored = output.required(f"points.{species}.cells", name)
    cells = np.nan_to_num(output.decoded(name, stored), nan=-1)
    if cells.ndim != 2 or (cells.dtype.kind == "f" and (cells % 1).any()):
        raise DataError(f"{name} must be integers (cells, nodes), got the shape {cells.shape}.")
    table, info = output.layout.points[species], output.store.info(name)
    if table.rows == "cells" and info is not None and info.local:
        raise DataError(f"{name} is a local array, so cells of different ranks cannot be joined.")
    if shape not in (*SIDES, POLYGON):
        shape = shape_of(output.required(f"points.{species}.cell_type", shape))
    return CellBlock(shape, (cells.T if table.cells_transposed else cells).astype(np.int64))


def _across_ranks(output: Output, name: str, cells: Array, ranks: Sequence[Span]) -> Array:
    """Convert node numbers that count within a rank's block."""
    info = output.store.info(name)
    if info is None or not info.local:
        return cells
    own = output.store.spans(name)
    if len(own) != len(ranks):
        raise DataError(f"{name} has {len(own)} blocks for {len(ranks)} of points.")
    starts = np.repeat([start[0] for start, _ in ranks], [count[0] for _, count in own])
    return np.where(cells < 0, cells, cells + starts[:, None])


def cell_centres(output: Output, species: str, name: str, cells: Array) -> Array:
    """Return the mean of a coordinate of the nodes for each cell."""
    values = output.decoded(name, output.required(f"points.{species}.node_positions", name))
    corners = np.where(cells < 0, np.nan, values.ravel()[cells].astype(np.float64))
    offsets = corners - corners[:, :1]
    if unit_label(output.outputs.attributes_of(name)).startswith("degree"):
        offsets = (offsets + 180) % 360 - 180  # a cell may cross the date line
    return np.asarray(corners[:, 0] + np.nanmean(offsets, axis=1))
