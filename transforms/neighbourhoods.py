"""Batches of seed nodes with their neighbourhoods, after SALIENT (arXiv:2110.08450).

A subgraph has all edges along which a message can reach a seed, so a seed's output is the same as
on the whole mesh. Replay shards build these batches, and read only the nodes that they need.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import EDGE_LENGTH, SEEDS
from workflow.data.abilities.transform_abilities import HasScale
from workflow.data.arrays import stored
from workflow.data.arrays.digests import digest_of
from workflow.data.contract.comparison import mean_edge_length
from workflow.data.types import Array
from workflow.data.windows.steps import EDGES as EDGES
from workflow.data.windows.steps import POSITIONS as POSITIONS
from workflow.errors import ConfigError, DataError

KEPT_INDICES = 4  # one for each connectivity
KEPT_LENGTHS = 2**16  # a moving mesh has one for each sample


class Subgraph(NamedTuple):
    """The mesh's `nodes`, seeds first, and `edges` (2, edges) as indices into those."""

    nodes: Array
    edges: Array


def incoming_edges(edges: Array, nodes: int) -> Any:
    """Return a sparse matrix (nodes, edges) that has each edge's source in its target's row."""
    ends = np.asarray(edges, np.int32)
    if not ends.size or ends.min() < 0 or ends.max() >= nodes:
        raise DataError(f"Graph.seeds needs edges between the nodes 0 to {nodes - 1}.")
    source, target = ends
    columns = np.arange(len(source), dtype=np.int32)
    return sparse.csr_array((source, (target, columns)), shape=(nodes, len(source)))


def neighbourhood(incoming: Any, seeds: Array, hops: int) -> Subgraph:
    """Return all paths of up to `hops` edges to distinct seeds, given the `incoming_edges`."""
    nodes = frontier = seeds
    sources = []
    degrees = []
    for _ in range(hops):
        rows = incoming[frontier]
        sources.append(rows.data)
        degrees.append(np.diff(rows.indptr))
        reached, _ = np.unique(rows.data, return_counts=True)  # sorts, which beats hashing here
        frontier = np.setdiff1d(reached, nodes, assume_unique=True)
        nodes = np.concatenate([nodes, frontier])
    order = np.argsort(nodes)
    source = order[np.searchsorted(nodes[order], np.concatenate(sources))]
    target = np.repeat(np.arange(len(nodes) - len(frontier)), np.concatenate(degrees))
    return Subgraph(nodes, np.stack([source, target]))


class NeighbourhoodSampler:
    """Cuts one subgraph from each sample of a batch; see `transforms.graph.Graph`.

    Args:
        seeds: Seed nodes per sample. On a smaller mesh, all nodes are seeds.
        hops: Rounds of message passing in the network. Unrolled steps multiply them.
        values: Name of the network's input (channels, nodes).
        target: Name of the array to predict (channels, nodes), perhaps after an axis of steps.
        normaliser: If given, it scales by channel, and all axes of the positions alike.
    """

    def __init__(
        self, *, seeds: int, hops: int, values: str, target: str, normaliser: HasScale | None
    ) -> None:
        self._seeds = seeds
        self._hops = hops
        self._values = values
        self._target = target
        self._normaliser = normaliser
        self._indices: dict[str, Any] = {}
        self._lengths: dict[str, float] = {}

    def __call__(
        self, raw: Mapping[str, Array], moments: Mapping[str, Array], rng: np.random.Generator
    ) -> dict[str, Array]:
        """Return the normalised batch for raw arrays (samples, ...), which may be stored.

        The subgraphs differ in size; see `abilities.ragged`. The target is NaN except on the seeds.
        `SEEDS` and `EDGE_LENGTH` are added.

        Raises:
            ConfigError: An array does not have a value for each node.
            DataError: An edge refers to a node that does not exist.
            PayloadLost: A frame was lost with its machine.
        """
        return ragged.combine([self._cut(sample, moments, rng) for sample in ragged.split(raw)])

    def _cut(
        self, raw: Mapping[str, Array], moments: Mapping[str, Array], rng: np.random.Generator
    ) -> dict[str, Array]:
        size = raw[POSITIONS].shape[-1]
        steps = len(raw[self._target]) if raw[self._target].ndim > 2 else 1
        incoming, length = self._mesh(raw[POSITIONS], raw[EDGES])
        seeds = np.sort(rng.choice(size, min(self._seeds, size), replace=False))
        nodes, edges = neighbourhood(incoming, seeds, self._hops * steps)
        graph: dict[str, Array] = {EDGES: edges.astype(np.float32), SEEDS: seeds}
        for name in (self._values, self._target, POSITIONS):
            has_steps = steps > 1 and name == self._target
            if raw[name].shape[1 + has_steps :] != (size,):
                raise ConfigError(
                    f"Graph.seeds needs '{name}' of shape (channels, {size} nodes), got "
                    f"{raw[name].shape}."
                )
            values = _at_nodes(raw[name], nodes)
            if self._normaliser is not None:
                values = self._normaliser.normalise(name, values[None], moments)[0]
            graph[name] = np.ascontiguousarray(values, np.float32)
        graph[self._target][..., len(seeds) :] = np.nan
        if self._normaliser is not None:
            length /= self._normaliser.scale(POSITIONS, graph[POSITIONS][None], moments)[1].flat[0]
        return graph | {EDGE_LENGTH: np.array([length], np.float32)}

    def _mesh(self, positions: Array, edges: Array) -> tuple[Any, float]:
        """Return a mesh's `incoming_edges` and mean edge length, computing each only once."""
        key = _identity(edges)
        index = partial(incoming_edges, edges, positions.shape[-1])
        measure = partial(mean_edge_length, positions, edges)
        return (
            _cached(self._indices, key, index, KEPT_INDICES),
            _cached(self._lengths, key + _identity(positions), measure, KEPT_LENGTHS),
        )


def _at_nodes(array: Array | stored.StoredArray, nodes: Array) -> Array:
    """Return `array[..., nodes]`, without joining the pieces of a stored array first."""
    if not isinstance(array, stored.StoredArray):
        return array.take(nodes, axis=-1)
    values = stored.fetch(array.pieces)
    parts = (values[piece.id].reshape(-1, array.shape[-1]) for piece in array.pieces)
    rows = np.concatenate([part.take(nodes, axis=1) for part in parts])
    return rows.reshape(*array.shape[:-1], len(nodes))


def _identity(array: Array | stored.StoredArray) -> str:
    if isinstance(array, stored.StoredArray):
        return "".join(piece.id for piece in array.pieces)
    return digest_of({"": array})


def _cached[T](cache: dict[str, T], key: str, compute: Callable[[], T], limit: int) -> T:
    """Look up or compute a value, and keep the most recently used ones."""
    cache[key] = cache.pop(key) if key in cache else compute()
    if len(cache) > limit:
        del cache[next(iter(cache))]
    return cache[key]
