"""Averaging in small groups that change from round to round (Moshpit, arXiv 2103.03239).

On a full grid the mean is exact after as many rounds as the grid has dimensions. Groups drawn at
random only come closer to it: by (groups - 1) / (members - 1) a round, on average.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.averaging.plans import AllReducePlan, Hop, exchange, nonempty_rounds, reverse_hops
from workflow.types import Array
from workflow.votes.placements import shuffled

Line = tuple[int, ...]  # the line of the grid that a member is on: all coordinates but one


def grid(members: Sequence[int], dimensions: int = 2) -> AllReducePlan:
    """On the largest grid that they fill, its sides as equal as can be.

    Who is left over rides: it hands its vector to a member of the grid, and gets the result.
    """
    order = sorted(members)
    lengths = grid_shape(len(order), dimensions)
    full, riders = order[: math.prod(lengths)], order[math.prod(lengths) :]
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
    """Of the grid, longest last; riders are fewer than the members of the grid."""
    lengths: list[int] = []
    for left in range(dimensions, 0, -1):
        room = members // math.prod(lengths)
        lengths.append(max(n for n in range(1, room + 1) if n**left <= room))
    return lengths


def initial_group_keys(lengths: Sequence[int]) -> list[Line]:
    """Of each place in a grid, counted through, its coordinates but for the last."""
    return [place[:-1] for place in np.ndindex(*lengths)]


def regroup(lines: Mapping[int, Line]) -> tuple[list[list[int]], dict[int, Line]]:
    """The groups of a round, and the lines of the next: the chunk-index rule.

    Who is on one line is a group, in which each adds up one chunk. The number of its chunk becomes
    a member's newest coordinate and the oldest is dropped: so no two meet again for as many rounds
    as the grid has dimensions. Nobody needs to know more than the own group.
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


# ---------------------------------------------------------------- groups at random


def random_groups(names: Sequence[str], count: int, *, key: str) -> list[list[str]]:
    """So many groups, their sizes equal or one apart, drawn from a public key."""
    order = shuffled(names, key)
    return [order[i::count] for i in range(count)]


def mixing_matrix(names: Sequence[str], groups: Sequence[Sequence[str]]) -> Array:
    """What a round does to the values (members, ...): a matrix of shares; rows add up to 1."""
    place = {name: i for i, name in enumerate(names)}
    matrix = np.eye(len(names))
    for group in groups:
        cells = [place[name] for name in group]
        matrix[np.ix_(cells, cells)] = 1 / len(cells)
    return matrix


def contraction(members: int, groups: int) -> float:
    """What is left, on average, of the variance among members after a round of equal groups.

    The variance of a group's mean when its members are drawn without putting them back; exact.
    """
    return (groups - 1) / (members - 1) if members > 1 else 0.0


def rounds_until(share: float, *, members: int, groups: int) -> int:
    """Rounds after which, on average, no more than this share of the variance is left."""
    left = contraction(members, groups)
    return math.ceil(math.log(share) / math.log(left)) if left > 0 else 1
