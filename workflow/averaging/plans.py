"""All-reduce plans: schedules of transfers after which every member has the sum of all vectors.

Vectors are split into chunks (`pieces`). The hops of a round are concurrent and send what their
source held at the start of the round. A plan contains only cell numbers, so it can be run
(`after_round`) or analysed (`estimate_seconds`, `traffic`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

Way = tuple[int, ...]  # a path of cells: source, relays, target


class Hop(NamedTuple):
    """The transfer of one chunk along a path."""

    way: Way
    piece: int
    adds: bool  # add to the target's chunk instead of replacing it


@dataclass(frozen=True, kw_only=True)
class AllReducePlan:
    """The schedule of one all-reduce.

    Attributes:
        kind: Name of the algorithm, such as "ring".
        members: The participating cells, in ascending order.
        pieces: Number of chunks per vector.
        rounds: The concurrent hops of each round.
        left_out: Cells that are alive but unreachable.
    """

    kind: str
    members: tuple[int, ...]
    pieces: int
    rounds: tuple[tuple[Hop, ...], ...]
    left_out: tuple[int, ...] = ()


class Replica(NamedTuple):
    """A group of reducers that computes the whole update."""

    plan: AllReducePlan
    ranks: tuple[int, ...]  # of the plan's members, in their order


@dataclass(frozen=True, kw_only=True)
class LinkCosts:
    """A latency and bandwidth model of the network.

    Attributes:
        latency_s: Latency per message and link [s].
        bytes_per_s: Bandwidth of a typical link.
        slower: Slowdown factors by (source, target); 1 for unlisted links.
        switch: Whether a cell's links share one port. Otherwise they are independent, as in a mesh.
    """

    latency_s: float = 1e-4
    bytes_per_s: float = 1e9
    slower: Mapping[tuple[int, int], float] = field(default_factory=dict)
    switch: bool = True

    def seconds(self, link: tuple[int, int], size: float) -> float:
        """Return the time to send `size` bytes over a link."""
        return self.latency_s + size / self.bytes_per_s * self.slower.get(link, 1.0)


def after_round[Value](
    cell: int,
    own: Sequence[Value],
    arrived: Mapping[Hop, Value],
    add: Callable[[int, Sequence[Value]], Value],
) -> list[Value]:
    """Return a cell's chunks after it has received all transfers of a round.

    Values are added in sender order, so that the sum is independent of timing.
    """
    pieces = list(own)
    sent: dict[int, dict[int, Value]] = defaultdict(dict)
    for hop, value in arrived.items():
        sent[hop.piece][hop.way[0]] = value
        if hop.adds:
            sent[hop.piece][cell] = own[hop.piece]
    for piece, values in sent.items():
        ordered = [values[source] for source in sorted(values)]
        pieces[piece] = add(cell, ordered) if len(ordered) > 1 else ordered[0]
    return pieces


def traffic(plan: AllReducePlan) -> Counter[tuple[int, int]]:
    """Count the chunks that cross each directed link over all rounds."""
    return Counter(link for hops in plan.rounds for hop in hops for link in pairwise(hop.way))


def estimate_seconds(plan: AllReducePlan, size: int, links: LinkCosts) -> float:
    """Estimate the duration for vectors of `size` bytes, with a barrier after each round."""
    total = 0.0
    for hops in plan.rounds:
        busy: Counter[tuple[object, object]] = Counter()
        longest = 0.0  # slowest path, with store-and-forward relays
        for way, pieces in Counter(hop.way for hop in hops).items():
            sent = size * pieces / plan.pieces
            costs = {link: links.seconds(link, sent) for link in pairwise(way)}
            longest = max(longest, sum(costs.values()))
            for (a, b), cost in costs.items():
                for used in ((a, "out"), (b, "in")) if links.switch else ((a, b),):
                    busy[used] += cost  # type: ignore[assignment]
        total += max(longest, *busy.values())
    return total


# ---------------------------------------------------------------- building blocks


def direct(members: Sequence[int]) -> AllReducePlan:
    """Plan two all-to-all rounds, in which each member sums one chunk and broadcasts it."""
    order = tuple(sorted(members))
    rounds = exchange([order], pieces=len(order))
    return AllReducePlan(kind="direct", members=order, pieces=len(order), rounds=rounds)


def exchange(groups: Sequence[Sequence[int]], *, pieces: int) -> tuple[tuple[Hop, ...], ...]:
    """Return the rounds of `direct` in all groups at once, assigning chunks round-robin."""
    up = [
        Hop((cell, owner), piece, adds=True)
        for group in groups
        for piece in range(pieces)
        for cell in group
        if cell != (owner := group[piece % len(group)])
    ]
    return nonempty_rounds(up, reverse_hops(up))


def reverse_hops(hops: Sequence[Hop]) -> list[Hop]:
    """Return hops that carry the result back along the same paths."""
    return [Hop(hop.way[::-1], hop.piece, adds=False) for hop in hops]


def direct_hop(a: int, b: int) -> Way:
    """Return the single-link path from a to b."""
    return a, b


def ring(order: Sequence[int], way: Callable[[int, int], Way] = direct_hop) -> AllReducePlan:
    """Plan a ring reduce-scatter and all-gather: the fewest bytes, but the most rounds."""
    return AllReducePlan(
        kind="ring",
        members=tuple(sorted(order)),
        pieces=len(order),
        rounds=nonempty_rounds(*scatter([order], way), *gather([order], way)),
    )


def scatter(
    rings: Sequence[Sequence[int]], way: Callable[[int, int], Way] = direct_hop
) -> list[list[Hop]]:
    """Return reduce-scatter rounds for equally long rings; member i gets chunk i + 1."""
    n = len(rings[0])
    return [
        [Hop(way(r[i], r[(i + 1) % n]), (i - t) % n, adds=True) for r in rings for i in range(n)]
        for t in range(n - 1)
    ]


def gather(
    rings: Sequence[Sequence[int]], way: Callable[[int, int], Way] = direct_hop
) -> list[list[Hop]]:
    """Return the all-gather rounds that follow `scatter`."""
    n = len(rings[0])
    return [
        [
            Hop(way(r[i], r[(i + 1) % n]), (i + 1 - t) % n, adds=False)
            for r in rings
            for i in range(n)
        ]
        for t in range(n - 1)
    ]


def nonempty_rounds(*rounds: Sequence[Hop]) -> tuple[tuple[Hop, ...], ...]:
    """Return the rounds that contain at least one hop."""
    return tuple(tuple(hops) for hops in rounds if hops)
