"""Averaging in small groups that change from round to round (Moshpit, arXiv 2103.03239).

On a full grid, the mean is exact after one round per dimension. Random groups only converge to it:
each round multiplies the expected variance by (groups - 1) / (members - 1).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.averaging.plans import AllReducePlan, Hop, exchange, nonempty_rounds, reverse_hops
from workflow.types import Array
from workflow.votes.placements import shuffled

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


# ---------------------------------------------------------------- random groups


def random_groups(names: Sequence[str], count: int, *, key: str) -> list[list[str]]:
    """Draw `count` groups from a public key. Their sizes differ by at most one."""
    order = shuffled(names, key)
    return [order[i::count] for i in range(count)]


def mixing_matrix(names: Sequence[str], groups: Sequence[Sequence[str]]) -> Array:
    """Return the row-stochastic (members, members) matrix of one averaging round."""
    place = {name: i for i, name in enumerate(names)}
    matrix = np.eye(len(names))
    for group in groups:
        cells = [place[name] for name in group]
        matrix[np.ix_(cells, cells)] = 1 / len(cells)
    return matrix


def contraction(members: int, groups: int) -> float:
    """Return the expected fraction of variance left after one round with equal groups.

    This is the exact variance of a group mean under sampling without replacement.
    """
    return (groups - 1) / (members - 1) if members > 1 else 0.0


def rounds_until(share: float, *, members: int, groups: int) -> int:
    """Return the rounds needed to reduce the expected variance to the fraction `share`."""
    left = contraction(members, groups)
    return math.ceil(math.log(share) / math.log(left)) if left > 0 else 1
