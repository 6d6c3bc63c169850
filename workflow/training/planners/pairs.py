"""Reason about pairs of ranks of which at least one is faulty, such as two that disagree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence

type Pair[Rank: Hashable] = tuple[Rank, Rank]


def opponents[Rank: Hashable](pairs: Iterable[Pair[Rank]], rank: Rank) -> set[Rank]:
    """Return the ranks that form a pair with this one."""
    return {other for pair in pairs if rank in pair for other in pair} - {rank}


def disjoint[Rank: Hashable](pairs: Iterable[Pair[Rank]]) -> list[Pair[Rank]]:
    """Return pairs without a common rank. At least as many ranks are faulty."""
    found: list[Pair[Rank]] = []
    seen: set[Rank] = set()
    for pair in pairs:
        if seen.isdisjoint(pair):
            found.append(pair)
            seen.update(pair)
    return found


def must_be_faulty[Rank: Hashable](
    pairs: Collection[Pair[Rank]], rank: Rank, tolerated: int
) -> bool:
    """Return whether more than `tolerated` ranks would be faulty if this one were not."""
    against = opponents(pairs, rank)
    elsewhere = disjoint(pair for pair in pairs if against.isdisjoint(pair))
    return bool(against) and len(against) + len(elsewhere) > tolerated


def cover[Rank: Hashable](pairs: Iterable[Pair[Rank]], candidates: Sequence[Rank]) -> list[Rank]:
    """Return a few of the candidates that touch all pairs that any does. Later ones win ties."""
    left = [pair for pair in pairs if any(rank in candidates for rank in pair)]
    chosen: list[Rank] = []
    while left:
        counts = Counter(rank for pair in left for rank in pair)
        chosen.append(max(reversed(candidates), key=counts.__getitem__))
        left = [pair for pair in left if chosen[-1] not in pair]
    return chosen


def largest_component[Rank: Hashable](pairs: Iterable[Pair[Rank]]) -> set[Rank]:
    """Return the largest set of ranks that the pairs connect."""
    components: dict[Rank, set[Rank]] = {}
    for first, second in pairs:
        joined = components.get(first, {first}) | components.get(second, {second})
        components |= dict.fromkeys(joined, joined)
    return max(components.values(), key=len, default=set())


def round_robin(count: int) -> Iterator[list[Pair[int]]]:
    """Yield rounds of disjoint pairs, in which every two of `count` ranks meet once."""
    circle = count - 1 + count % 2  # odd; with an even count, the last rank stays in the middle
    for turn in range(circle if count > 1 else 0):
        steps = range(1, circle // 2 + 1)
        pairs = [((turn - step) % circle, (turn + step) % circle) for step in steps]
        yield pairs if count % 2 else [*pairs, (turn, count - 1)]
