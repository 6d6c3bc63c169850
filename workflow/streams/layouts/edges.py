"""The edges of an unstructured mesh, from its cells in VTK's node order."""

from __future__ import annotations

from itertools import combinations

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError


def _ring(*nodes: int) -> list[tuple[int, int]]:
    return list(zip(nodes, (*nodes[1:], nodes[0]), strict=True))


SIDES = {
    "line": [(0, 1)],
    "triangle": _ring(0, 1, 2),
    "quadrilateral": _ring(0, 1, 2, 3),
    "tetrahedron": [*_ring(0, 1, 2), (0, 3), (1, 3), (2, 3)],
    "pyramid": [*_ring(0, 1, 2, 3), (0, 4), (1, 4), (2, 4), (3, 4)],
    "wedge": [*_ring(0, 1, 2), *_ring(3, 4, 5), (0, 3), (1, 4), (2, 5)],
    "hexahedron": [*_ring(0, 1, 2, 3), *_ring(4, 5, 6, 7), (0, 4), (1, 5), (2, 6), (3, 7)],
}
POLYGON = "polygon"  # any number of nodes in a ring
SHARED_NODES = {"line": 1, "triangle": 2, "quadrilateral": 2, POLYGON: 2}  # 3 for solids
VTK_NUMBERS = {  # linear, quadratic and Lagrange cells
    "line": (3, 21, 68),
    "triangle": (5, 22, 69),
    "quadrilateral": (9, 23, 28, 70),
    "tetrahedron": (10, 24, 71),
    "pyramid": (14, 27, 74),
    "wedge": (13, 26, 73),
    "hexahedron": (12, 25, 29, 72),
}


def shape_of(vtk_numbers: Array) -> str:
    """Return the name of the cells' shape. Raise DataError unless they have one known shape."""
    numbers = np.unique(vtk_numbers).tolist()
    for name, known in VTK_NUMBERS.items():
        if len(numbers) == 1 and numbers[0] in known:
            return name
    raise DataError(
        f"The cells have the VTK types {numbers}, but must all be one of: {', '.join(SIDES)}."
    )


def without_counts(cells: Array, shape: str) -> Array:
    """Remove VTK's first column, which holds the number of nodes of each cell."""
    nodes = cells.shape[1] - 1
    counted = len(cells) and nodes > np.max(SIDES[shape]) and (cells[:, 0] == nodes).all()
    return cells[:, 1:] if counted else cells


def edges_of(cells: Array, shape: str) -> Array:
    """Return the sorted edges (2, edges) of cells (cells, nodes), each in both directions.

    In a cell of higher order, all nodes are connected to each other. Polygons are padded with -1.
    """
    if shape == POLYGON:
        closed = np.where(cells < 0, cells[:, :1], cells)
        sides = np.stack([closed, np.roll(closed, -1, axis=1)], axis=-1)
        return edges_of(sides.reshape(-1, 2), "line")
    pairs, corners = SIDES[shape], int(np.max(SIDES[shape])) + 1
    if cells.shape[1] < corners:
        raise DataError(f"A {shape} has {corners} nodes, but the cells have {cells.shape[1]}.")
    if cells.shape[1] > corners:
        pairs = list(combinations(range(cells.shape[1]), 2))
    a, b = (cells[:, ends].ravel().astype(np.int64) for ends in np.transpose(pairs))
    nodes = int(cells.max(initial=0)) + 1
    # With the counts, NumPy sorts. Its hash table takes 50 times as long for a large mesh.
    keys, _ = np.unique(np.concatenate([a * nodes + b, b * nodes + a]), return_counts=True)
    edges = np.stack(np.divmod(keys, nodes))
    return edges[:, edges[0] != edges[1]]


def neighbours_of(cells: Array, shape: str) -> Array:
    """Return the sorted pairs (2, pairs) of cells that share a side, each in both directions."""
    from scipy import sparse  # only meshes with values on cells need it

    rows, columns = np.nonzero(cells >= 0)
    has_node = sparse.csr_array((np.ones(len(rows), np.int32), (rows, cells[rows, columns])))
    has_node.data[:] = 1  # some codes pad a cell by repeating a node
    shared = (has_node @ has_node.T).tocoo()
    pairs = np.stack([shared.row, shared.col], axis=1)
    return edges_of(pairs[shared.data >= SHARED_NODES.get(shape, 3)], "line")
