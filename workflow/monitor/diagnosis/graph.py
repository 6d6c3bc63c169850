"""Rank nodes on the failure graph, whose edge v -> u is the probability that u is at fault."""

from __future__ import annotations

import numpy as np

from workflow.data.types import Array
from workflow.monitor.diagnosis.window import EDGE, Window

BACKWARD, RESTART, ITERATIONS = 0.3, 0.15, 50
# The levels from which the probes alone show that a link is bad
BAD_LINK = {"link_down": ("silence", 1.5), "loss": ("probe_loss", 2.0), "delay": ("delay", 1.25)}


def vote(pairs: Array, states: Array, nodes: int) -> Array:
    """Average the class probabilities (pairs, classes) of each node over its pairs."""
    sums = np.zeros((nodes, states.shape[1]))
    np.add.at(sums, pairs[:, 0], states)
    sums[sums.sum(axis=1) == 0, 0] = 1
    return np.asarray(sums / sums.sum(axis=1, keepdims=True))


def walk(pairs: Array, states: Array, nodes: int) -> Array:
    """Return the stationary distribution (nodes,) of a random walk that follows the blame.

    As in MonitorRank (SIGMETRICS 2013), the walker also steps backward with a lower weight, and
    stays where it is with the weight of the strongest accusation. It restarts at suspected nodes.
    """
    (u, v), blame, own = pairs.T, 1 - states[:, 0], np.arange(nodes)
    stay = np.full(nodes, 1e-6)
    np.maximum.at(stay, u, blame)
    sources, targets = np.concatenate([v, u, own]), np.concatenate([u, v, own])
    degrees = np.bincount(u, minlength=nodes)  # a node with many accusers must not leak more
    weights = np.concatenate([blame, BACKWARD * blame / degrees[u], stay])
    weights /= np.bincount(sources, weights)[sources]
    restart = 1 + 1e-6 - vote(pairs, states, nodes)[:, 0]
    visits = restart = restart / restart.sum()
    for _ in range(ITERATIONS):
        visits = RESTART * restart + (1 - RESTART) * np.bincount(targets, weights * visits[sources])
    return np.asarray(visits)


def bad_links(window: Window) -> list[tuple[int, int, str]]:
    """Return (a, b, kind) for each path that fails although both ends reach all their other peers.

    This is the three-point probe of R2CCL (arXiv:2512.25059): if an end also fails towards a third
    host, its own interface is at fault, and the classifier names it.
    """
    links = window.alike & window.is_interface[window.pairs[:, 0]]
    pairs, levels = window.pairs[links], np.maximum(window.edges, window.reverse)[links]
    columns = [[*EDGE].index(name) for name, _ in BAD_LINK.values()]
    bad = levels[:, columns] >= [level for _, level in BAD_LINK.values()]
    troubled = (levels[:, [*columns, [*EDGE].index("retransmits")]] >= 1).any(axis=1)
    troubles, peers = np.bincount(pairs[:, 0], troubled), np.bincount(pairs[:, 0])
    return [
        (a, b, [*BAD_LINK][kinds.argmax()])
        for (a, b), kinds in zip(pairs.tolist(), bad, strict=True)
        if a < b and kinds.any() and all(troubles[end] == 1 < peers[end] for end in (a, b))
    ]
