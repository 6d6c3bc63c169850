"""The features of a run during a few seconds, as a graph of interfaces and actors.

Every feature is near zero when all is well, whatever the model or the network. Classifiers see it
as a level, log2(1 + value / notable), so a level of 1 or more is a symptom.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import numpy as np

from workflow.data.types import Array


class Feature(NamedTuple):
    notable: float
    text: str = ""  # formats a value as evidence


NODE = {
    "is_interface": Feature(1),
    "unreported": Feature(1.5),  # seconds since its host's last report
    "checksum_errors": Feature(1, "{:.0f} checksum or receive errors"),
    "errors_anywhere": Feature(1),  # frames that it corrupts are counted by their receivers
    "nic_drops": Feature(10, "{:.0f} packets dropped by the interface"),
    "lag": Feature(2, "its agent wakes {:.0f} ms later than the others"),
    "suspended": Feature(0.2, "suspended for {:.0%} of the time"),
    "suspended_for": Feature(1, "suspended or in uninterruptible I/O for at least {:.1f} s"),
    "resumptions": Feature(2),
    "overdue": Feature(1, "its gradient is {:.1f} s overdue"),
    "slowdown": Feature(1.5, "a gradient takes {:.0%} longer than elsewhere"),
    "least_slowdown": Feature(1),
    "runnable": Feature(0.3),  # share of the time for which it waits for a CPU
    "died": Feature(1),
    "outvoted": Feature(1),
}
EDGE = {  # of the traffic from one node to another
    "probe_loss": Feature(0.04, "{:.0%} of the probes are lost"),
    "large_loss": Feature(0.5, "large probes are lost while small ones arrive"),
    "silence": Feature(1, "no probe arrived for {:.1f} s"),
    "delay": Feature(2, "a round trip takes {:.1f} ms longer than usual"),
    "queue_delay": Feature(2, "probes queue for {:.1f} ms"),
    "frame_delay": Feature(1, "a full frame takes {:.1f} ms longer than a small one"),
    "retransmits": Feature(0.005, "{:.1%} of the TCP segments are retransmitted"),
    "gaps": Feature(0.02),  # segments that arrive out of order
    "backoff": Feature(1, "TCP timed out {:.0f} times in a row"),
    "tcp_rtt": Feature(5),  # ms above the usual; a busy receiver raises it too
    "rate_drop": Feature(10, "TCP delivers {:.0f} times more slowly than usual"),
    "awaited": Feature(0.3, "its peers wait for it for {:.0%} of the time"),
}
STEPS = 8  # levels are rounded to 1 / STEPS, so that a recorded table loses nothing
HISTORY = 3  # earlier windows, one per second


def to_levels(values: Array, features: Mapping[str, Feature]) -> Array:
    """Return the levels of values (rows, features)."""
    exact = np.log2(1 + np.maximum(values, 0) / [f.notable for f in features.values()])
    return np.asarray(np.minimum(np.round(STEPS * exact), 255) / STEPS, np.float32)


@dataclass(kw_only=True)
class Window:
    """A graph with the levels of its features.

    Attributes:
        t: Unix time of its end.
        names: The nodes: "host:interface" or the name of an actor.
        nodes: Levels (nodes, NODE).
        pairs: Node indices (pairs, 2). Row 2i + 1 is the reverse of row 2i.
        edges: Levels (pairs, EDGE).
        earlier: The `profiles` of up to HISTORY earlier windows by name, oldest first.
    """

    t: float
    names: Sequence[str]
    nodes: Array
    pairs: Array
    edges: Array
    earlier: Sequence[Mapping[str, Array]] = field(default=(), repr=False)

    @cached_property
    def is_interface(self) -> Array:
        return np.asarray(self.nodes[:, 0] > 0)

    @cached_property
    def reverse(self) -> Array:
        """The levels of each pair's opposite direction."""
        return np.asarray(self.edges[np.arange(len(self.pairs)) ^ 1])

    @cached_property
    def alike(self) -> Array:
        """Whether each pair joins two interfaces or two actors."""
        return np.asarray(np.equal(*self.is_interface[self.pairs.T]))

    @cached_property
    def profiles(self) -> Array:
        """Each node's levels, their excess over similar nodes, and a summary of its edges.

        A culprit has a symptom towards all its peers and a victim towards one, so the summary
        includes the minimum.
        """
        own, both = self.pairs[self.alike, 0], np.maximum(self.edges, self.reverse)[self.alike]
        mean = np.zeros((len(self.names), 2 * len(EDGE)))
        np.add.at(mean, own, np.hstack([self.edges, self.reverse])[self.alike])
        mean /= np.maximum(1, np.bincount(own, minlength=len(mean)))[:, None]
        least = np.full((len(mean), len(EDGE)), np.inf)
        np.minimum.at(least, own, both)
        excess = np.hstack([self.nodes, mean[:, : len(EDGE)] + mean[:, len(EDGE) :]])
        for similar in (self.is_interface, ~self.is_interface):
            if (count := similar.sum()) > 1:
                excess[similar] -= (excess[similar].sum(0) - excess[similar]) / (count - 1)
        parts = [self.nodes, excess, mean, np.nan_to_num(least, posinf=0)]
        return np.hstack(parts, dtype=np.float32)

    def pair_features(self) -> Array:
        """Return a row for each ordered pair (u, v), from which to judge u."""
        u, v = self.pairs.T
        return np.hstack([self.profiles[u], self.nodes[v], self.edges, self.reverse])

    def series(self) -> Array:
        """Return the recent profiles (nodes, channels, HISTORY + 1), with zeros where unknown."""
        zeros = np.zeros_like(self.profiles[0])
        past: list[Mapping[str, Array]] = [{}] * (HISTORY - len(self.earlier)) + [*self.earlier]
        before = [[then.get(name, zeros) for name in self.names] for then in past]
        return np.stack([*map(np.array, before), self.profiles], axis=-1)

    def symptoms(self, node: int, *, without: Collection[int] = ()) -> dict[str, float]:
        """Return the notable values of a node and of its edges, except those to `without`.

        What all links between the other interfaces show as well is not a symptom of this one.
        """
        own = self.alike & (self.pairs[:, 0] == node) & ~np.isin(self.pairs[:, 1], [*without])
        edges = np.maximum(self.edges, self.reverse) if self.is_interface[node] else self.edges
        highest = edges[own].max(axis=0, initial=0)
        elsewhere = self.is_interface[self.pairs].all(axis=1) & (self.pairs != node).all(axis=1)
        if elsewhere.any():
            highest[highest < edges[elsewhere].min(axis=0) + 0.75] = 0
        levels = [*self.nodes[node], *highest]
        return {
            name: float(feature.notable * (2**level - 1))
            for (name, feature), level in zip((NODE | EDGE).items(), levels, strict=False)
            if level >= 1
        }


def describe(symptoms: Mapping[str, float], names: Sequence[str]) -> list[str]:
    """Return the named symptoms in words, as far as they are present."""
    texts = ((NODE | EDGE)[name].text.format(symptoms[name]) for name in names if name in symptoms)
    return [text for text in texts if text]
