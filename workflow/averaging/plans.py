"""A plan: who sends which piece to whom, until everybody has the sum of all vectors.

Vectors are cut into pieces. The hops of a round go on at the same time and send what their source
had when the round began. A plan knows cells by number and no values: the same one adds up arrays
(`execute_plan`), calls nodes of a run, or is only counted (`seconds`, `traffic`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple, TypeVar

Value = TypeVar("Value")
Way = tuple[int, ...]  # cells from a source, over those that only pass it on, to a target


class Hop(NamedTuple):
    """One piece on its way."""

    way: Way
    piece: int
    adds: bool  # to what the target has; otherwise it takes the place of that


@dataclass(frozen=True, kw_only=True)
class AllReducePlan:
    """An all-reduce among `members`."""

    kind: str
    members: tuple[int, ...]  # in order
    pieces: int
    rounds: tuple[tuple[Hop, ...], ...]
    left_out: tuple[int, ...] = ()  # they live, but no way leads to them


@dataclass(frozen=True, kw_only=True)
class LinkCosts:
    """What messages cost. In a mesh each link is by itself; a switch gives each cell one port."""

    latency_s: float = 1e-4  # of a message over one link
    bytes_per_s: float = 1e9
    slower: Mapping[tuple[int, int], float] = field(default_factory=dict)  # by so many times
    switch: bool = True

    def seconds(self, link: tuple[int, int], size: float) -> float:
        """For a message of so many bytes."""
        return self.latency_s + size / self.bytes_per_s * self.slower.get(link, 1.0)


def execute_plan(
    plan: AllReducePlan,
    held: Mapping[int, Sequence[Value]],
    add: Callable[[int, Sequence[Value]], Value],
) -> dict[int, list[Value]]:
    """What every member has in the end, piece by piece, of what each `held` in the beginning.

    `add(cell, values)` is the sum, made there.
    """
    now = {cell: list(held[cell]) for cell in plan.members}
    for hops in plan.rounds:
        coming: dict[int, dict[Hop, Value]] = defaultdict(dict)
        for hop in hops:
            coming[hop.way[-1]][hop] = now[hop.way[0]][hop.piece]
        for cell, came in coming.items():
            now[cell] = after_round(cell, now[cell], came, add)
    return now


def after_round(
    cell: int,
    own: Sequence[Value],
    came: Mapping[Hop, Value],
    add: Callable[[int, Sequence[Value]], Value],
) -> list[Value]:
    """The pieces of a cell, once all that is sent to it in a round has come.

    Values are added in the order of the cells that sent them: no sum depends on who was faster.
    """
    pieces = list(own)
    sent: dict[int, dict[int, Value]] = defaultdict(dict)
    for hop, value in came.items():
        sent[hop.piece][hop.way[0]] = value
        if hop.adds:
            sent[hop.piece][cell] = own[hop.piece]
    for piece, values in sent.items():
        ordered = [values[source] for source in sorted(values)]
        pieces[piece] = add(cell, ordered) if len(ordered) > 1 else ordered[0]
    return pieces


def traffic(plan: AllReducePlan) -> Counter[tuple[int, int]]:
    """Pieces that pass each link, in each direction, from the first round to the last."""
    return Counter(link for hops in plan.rounds for hop in hops for link in pairwise(hop.way))


def estimate_seconds(plan: AllReducePlan, size: int, links: LinkCosts) -> float:
    """How long it takes for vectors of so many bytes, if all wait for the last hop of a round."""
    total = 0.0
    for hops in plan.rounds:
        busy: Counter[tuple[object, object]] = Counter()
        longest = 0.0  # way: each cell on it has a message whole before it sends it on
        for way, pieces in Counter(hop.way for hop in hops).items():
            sent = size * pieces / plan.pieces
            costs = {link: links.seconds(link, sent) for link in pairwise(way)}
            longest = max(longest, sum(costs.values()))
            for (a, b), cost in costs.items():
                for used in ((a, "out"), (b, "in")) if links.switch else ((a, b),):
                    busy[used] += cost  # type: ignore[assignment]
        total += max(longest, *busy.values())
    return total


# ---------------------------------------------------------------- what plans are made of


def direct(members: Sequence[int]) -> AllReducePlan:
    """Each member adds up one piece of all and sends it back: two rounds, all to all."""
    order = tuple(sorted(members))
    rounds = exchange([order], pieces=len(order))
    return AllReducePlan(kind="direct", members=order, pieces=len(order), rounds=rounds)


def exchange(groups: Sequence[Sequence[int]], *, pieces: int) -> tuple[tuple[Hop, ...], ...]:
    """`direct` in all groups at the same time; of so many pieces, members take turns."""
    up = [
        Hop((cell, owner), piece, adds=True)
        for group in groups
        for piece in range(pieces)
        for cell in group
        if cell != (owner := group[piece % len(group)])
    ]
    return nonempty_rounds(up, reverse_hops(up))


def reverse_hops(hops: Sequence[Hop]) -> list[Hop]:
    """The same ways, turned round, with the result."""
    return [Hop(hop.way[::-1], hop.piece, adds=False) for hop in hops]


def direct_hop(a: int, b: int) -> Way:
    """Over one link."""
    return a, b


def ring(order: Sequence[int], way: Callable[[int, int], Way] = direct_hop) -> AllReducePlan:
    """Sums go round once, results a second time: the fewest bytes, the most rounds."""
    return AllReducePlan(
        kind="ring",
        members=tuple(sorted(order)),
        pieces=len(order),
        rounds=nonempty_rounds(*scatter([order], way), *gather([order], way)),
    )


def scatter(
    rings: Sequence[Sequence[int]], way: Callable[[int, int], Way] = direct_hop
) -> list[list[Hop]]:
    """Until the i-th member of each ring has the sum of piece i + 1. Rings are equally long."""
    n = len(rings[0])
    return [
        [Hop(way(r[i], r[(i + 1) % n]), (i - t) % n, adds=True) for r in rings for i in range(n)]
        for t in range(n - 1)
    ]


def gather(
    rings: Sequence[Sequence[int]], way: Callable[[int, int], Way] = direct_hop
) -> list[list[Hop]]:
    """The way back of `scatter`: everybody gets all pieces."""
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
    """Without those in which nothing is sent."""
    return tuple(tuple(hops) for hops in rounds if hops)
