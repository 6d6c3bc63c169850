"""Join the blocks of a dataset into a graph of their points, or of their cells.

The blocks of the highest dimension are the mesh. Each of the others is a boundary patch.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from scipy import sparse

from workflow.data.arrays.digests import digest_of
from workflow.data.types import Array
from workflow.streams.vtk.blocks import Block

GLOBAL_IDS = ("GlobalNodeId", "GlobalNodeIds", "GlobalPointIds", "vtkGlobalPointIds")
FLAT = 1e-5  # of the thickness of a mesh that has one layer of cells


@dataclass(frozen=True, kw_only=True)
class Graph:
    """The structure of a mesh, which stays valid while its points move.

    Attributes:
        blocks: The indices of the blocks whose points or cells are concatenated.
        rows: Which of those are the nodes of the graph; None for all.
        edges: Pairs of nodes (edges, 2), in one direction or both.
        boundaries: For each patch, whether each node lies on it.
    """

    blocks: Sequence[int]
    rows: Array | None
    edges: Array
    boundaries: dict[str, Array]

    def gather(self, blocks: Sequence[Block], of_block: Callable[[Block], Array]) -> Array:
        """Return the values of the nodes."""
        values = np.concatenate([of_block(blocks[i]) for i in self.blocks])
        return values if self.rows is None else values[self.rows]


def structure_of(blocks: Sequence[Block]) -> str:
    """Return a digest that is the same for datasets with the same graphs."""
    arrays: dict[str, Array] = {}
    for i, block in enumerate(blocks):
        key = f"{i} {block.name} {len(block.points)} {_has_values(block)}"
        arrays |= {key: block.incidence.indices, f"{key} starts": block.incidence.indptr}
        arrays[f"{key} ids"] = _global_ids(block)
    return digest_of(arrays)


def graph_of_points(blocks: Sequence[Block]) -> Graph:
    """Join points along the edges of cells, and where they coincide, as those of two ranks do.

    Points are merged only if the file gives them the same global id, so no value is lost.
    """
    mesh, patches = _mesh_and_patches(blocks)
    starts = np.cumsum([0, *(len(blocks[i].points) for i in mesh)])
    sides = np.concatenate([_sides(blocks[i]) + at for i, at in zip(mesh, starts, strict=False)])
    ids = [_global_ids(blocks[i]) for i in mesh]
    rows, nodes = None, np.arange(starts[-1])
    if len(mesh) > 1 and sum(map(len, ids)) == starts[-1]:
        _, rows, nodes = np.unique(np.concatenate(ids), return_index=True, return_inverse=True)
    places = _places(blocks)
    own = np.concatenate([places[i] for i in mesh])[slice(None) if rows is None else rows]
    coinciding = _pairs(_sharing(_one_hot(own))) if len(sides) else sides
    boundaries = _by_name(blocks, {i: np.isin(own, places[i]) for i in patches})
    edges = np.concatenate([nodes[sides], coinciding])
    return Graph(blocks=mesh, rows=rows, edges=edges, boundaries=boundaries)


def graph_of_cells(blocks: Sequence[Block]) -> Graph:
    """Join cells that share a side.

    The faces of a patch that has values follow as further nodes, each joined to its cell. Any other
    patch marks the cells beside it.
    """
    mesh, patches = _mesh_and_patches(blocks)
    order = [*mesh, *patches]
    block_of = np.repeat(order, [len(blocks[i].dimensions) for i in order])
    is_mesh = np.isin(block_of, mesh)
    pairs = _neighbours([blocks[i] for i in order])
    in_plane = _in_plane([blocks[i] for i in order], is_mesh)
    pairs = pairs[is_mesh[pairs].any(axis=1) & in_plane[pairs].all(axis=1)]
    valued = [i for i in patches if _has_values(blocks[i])]
    is_node = is_mesh | (in_plane & np.isin(block_of, valued))
    marks = {}
    for i in patches:
        is_marked = block_of == i
        if i not in valued:
            is_marked[pairs[is_marked[pairs[:, 0]], 1]] = True
        marks[i] = is_marked[is_node]
    edges = (np.cumsum(is_node) - 1)[pairs[is_node[pairs].all(axis=1)]]
    rows = None if is_node.all() else np.flatnonzero(is_node)
    return Graph(blocks=order, rows=rows, edges=edges, boundaries=_by_name(blocks, marks))


def _mesh_and_patches(blocks: Sequence[Block]) -> tuple[list[int], list[int]]:
    highest = max(block.dimension for block in blocks)
    mesh = [i for i, block in enumerate(blocks) if block.dimension == highest]
    return mesh, [i for i in range(len(blocks)) if i not in mesh]


def _global_ids(block: Block) -> Array:
    found = (block.point_data[name] for name in GLOBAL_IDS if name in block.point_data)
    return next(found, np.zeros(0, np.int64)).ravel()


def _has_values(block: Block) -> bool:
    return any(array.dtype.kind == "f" for array in block.cell_data.values())


def _by_name(blocks: Sequence[Block], marks: dict[int, Array]) -> dict[str, Array]:
    """Unite the parts of each patch, and leave out those that mark no node."""
    found: dict[str, Array] = {}
    owners: dict[str, str] = {}
    for i, is_marked in marks.items():
        name = re.sub(r"\W+", "_", blocks[i].name).strip("_") or f"block{i}"
        while owners.setdefault(name, blocks[i].name) != blocks[i].name:  # as of x+ and x-
            name += "_"
        found[name] = found.get(name, False) | is_marked
    return {name: is_marked for name, is_marked in found.items() if is_marked.any()}


def _sides(block: Block) -> Array:
    """Add edges from the inner points of higher-order cells to all other points of their cell."""
    sides = block.sides()
    inner = np.flatnonzero(np.bincount(sides.ravel(), minlength=len(block.points)) == 0)
    if not (inner.size and block.dimension):
        return sides
    shared = (block.incidence[:, inner].T @ block.incidence).tocoo()
    return np.concatenate([sides, np.stack([inner[shared.row], shared.col], axis=1)])


def _places(blocks: Sequence[Block]) -> list[Array]:
    """Number the distinct positions, and return the number of each point of each block."""
    points = np.concatenate([block.points for block in blocks])
    order = np.lexsort(points.T)
    is_new = (points[order[1:]] != points[order[:-1]]).any(axis=1)
    numbers = np.empty(len(points), np.int64)
    numbers[order] = np.cumsum(np.append(False, is_new))
    return np.split(numbers, np.cumsum([len(block.points) for block in blocks[:-1]]))


def _one_hot(columns: Array) -> sparse.csr_array:
    return sparse.csr_array((np.ones(len(columns), np.int32), (np.arange(len(columns)), columns)))


def _sharing(incidence: sparse.csr_array) -> sparse.coo_array:
    """Return how many columns each two rows have in common."""
    incidence.data[:] = 1  # a degenerate cell repeats a point
    return (incidence @ incidence.T).tocoo()


def _pairs(shared: sparse.coo_array, least: Array | int = 1) -> Array:
    is_pair = (shared.data >= least) & (shared.row != shared.col)
    return np.stack([shared.row[is_pair], shared.col[is_pair]], axis=1).astype(np.int64)


def _neighbours(blocks: Sequence[Block]) -> Array:
    """Return the pairs of cells that share a side, or of which one is a side of the other."""
    incidence = sparse.block_diag([block.incidence for block in blocks], format="csr")
    shared = _sharing(incidence @ _one_hot(np.concatenate(_places(blocks))))
    dimensions = np.concatenate([block.dimensions for block in blocks])
    one, other = dimensions[shared.row], dimensions[shared.col]
    return _pairs(shared, np.minimum(one, other) + (one != other))


def _in_plane(blocks: Sequence[Block], is_mesh: Array) -> Array:
    """Return False for the front and back faces of a mesh that has one layer of cells."""
    centres = np.concatenate([block.centres for block in blocks])
    thickness = np.ptp(np.concatenate([block.points for block in blocks]), axis=0)
    is_flat = np.ptp(centres[is_mesh], axis=0) <= FLAT * thickness
    offsets = np.abs(centres - centres[is_mesh][0])[:, is_flat]
    return np.asarray((offsets <= 2 * FLAT * thickness[is_flat]).all(axis=1))
