"""Averaging in small groups that change from round to round (Moshpit, arXiv 2103.03239).

On a full grid, the mean is exact after one round per dimension.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.averaging.plans import AllReducePlan, Hop, exchange, nonempty_rounds, reverse_hops

Line = tuple[int, ...]  # a member's group key: all its grid coordinates but one


def grid(members: Sequence[int], dimensions: int = 2) -> AllReducePlan:
    """Plan an all-reduce on the largest full grid with near-equal sides.

    Each remaining member sends its vector to a grid member and receives the result from it.
    """
    order = sorted(members)
    lengths = grid_shape(len(order), dimensions)
    full = order[: math.prod(lengths)]
    riders = order[math.prod(lengths) :]
    lines = dict(zip(full, initial_group_keys(lengths), strict=True))
    pieces = max(lengths)
    rounds: list[Sequence[Hop]] = []
    for _ in lengths:
        groups, lines = regroup(lines)
        rounds += exchange(groups, pieces=pieces)
    rides = [
        Hop((rider, full[i]), piece, adds=True)
        for i, rider in enumerate(riders)
        for piece in range(pieces)
    ]
    whole = nonempty_rounds(rides, *rounds, reverse_hops(rides))
    return AllReducePlan(kind="grid", members=tuple(order), pieces=pieces, rounds=whole)


def grid_shape(members: int, dimensions: int) -> list[int]:
    """Return the grid's side lengths, longest last. It holds more than half of the members."""
    lengths: list[int] = []
    for left in range(dimensions, 0, -1):
        room = members // math.prod(lengths)
        lengths.append(max(n for n in range(1, room + 1) if n**left <= room))
    return lengths


def initial_group_keys(lengths: Sequence[int]) -> list[Line]:
    """Return all coordinates but the last for each grid position, in row-major order."""
    return [place[:-1] for place in np.ndindex(*lengths)]


def regroup(lines: Mapping[int, Line]) -> tuple[list[list[int]], dict[int, Line]]:
    """Return this round's groups and the next round's keys, using the chunk-index rule.

    Members with the same key form a group, and each sums one chunk. A member appends its chunk
    index to its key and drops the oldest coordinate, so no pair meets again for as many rounds as
    the grid has dimensions. A member needs to know only its own group.
    """
    found: dict[Line, list[int]] = defaultdict(list)
    for member in sorted(lines):
        found[lines[member]].append(member)
    following = {
        member: (*line, chunk)[1:]
        for line, group in found.items()
        for chunk, member in enumerate(group)
    }
    return [found[line] for line in sorted(found)], following
