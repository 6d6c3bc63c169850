"""All-reduce on a 2-D mesh with arbitrary dead cells (after Kumar and Jouppi 2020).

A core of cells runs the all-reduce over short paths. Every other cell sends its vector to a
neighbour closer to the core, which adds it to its own; the result returns along the same path. The
candidate cores are:

    row pairs   one ring per pair of rows, followed by a reduction along the columns
    ring        the longest possible ring; a mesh is bipartite, so a single dead cell can rule
                out a ring through all the others (arXiv 2011.03605)
    tree        a single cell

The cheapest is chosen. The plan depends only on the mesh and its dead cells, so all members can
derive it without communication. Cells are numbered row by row.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from functools import cache, partial

from workflow.averaging.cycles import longest_cycle
from workflow.averaging.plans import (
    AllReducePlan,
    Hop,
    LinkCosts,
    Way,
    estimate_seconds,
    gather,
    nonempty_rounds,
    reverse_hops,
    ring,
    scatter,
)

Neighbours = Mapping[int, tuple[int, ...]]
SIZE = 4 * 10**6  # vector size in bytes at which plans are compared
LINKS = LinkCosts(latency_s=1e-5, bytes_per_s=1e10, switch=False)


@cache
def mesh(rows: int, columns: int, dead: frozenset[int] = frozenset()) -> AllReducePlan:
    """Return the cheapest plan for the largest connected component; the rest is `left_out`."""
    there = neighbours(rows, columns, dead)
    members = max(
        connected_components(there), key=lambda part: (len(part), -min(part)), default=frozenset()
    )
    there = {cell: there[cell] for cell in sorted(members)}
    left_out = tuple(sorted(set(range(rows * columns)) - dead - members))
    plans = [
        AllReducePlan(
            kind=kind, members=tuple(there), pieces=pieces, rounds=rounds, left_out=left_out
        )
        for kind, pieces, rounds in _ways(rows, columns, there)
    ]
    return min(plans, key=lambda plan: estimate_seconds(plan, SIZE, LINKS))


def neighbours(rows: int, columns: int, dead: Set[int]) -> dict[int, tuple[int, ...]]:
    """Return the live neighbours of each live cell."""
    found = {}
    for cell in range(rows * columns):
        i, j = divmod(cell, columns)
        beside = [(i - 1, j), (i, j - 1), (i, j + 1), (i + 1, j)]
        cells = [a * columns + b for a, b in beside if 0 <= a < rows and 0 <= b < columns]
        if cell not in dead:
            found[cell] = tuple(c for c in cells if c not in dead)
    return found


def connected_components(there: Neighbours) -> Iterator[frozenset[int]]:
    """Yield the connected components of a mesh."""
    left = set(there)
    while left:
        part = frozenset(next_hops(there, [min(left)]))
        left -= part
        yield part


def next_hops(there: Neighbours, core: Sequence[int]) -> dict[int, int]:
    """Map each cell to its next hop on a shortest path to the core, nearest cells first."""
    found = {cell: cell for cell in core}
    line = list(core)
    for cell in line:
        for other in there[cell]:
            if other not in found:
                found[other] = cell
                line.append(other)
    return found


# ---------------------------------------------------------------- cores


Rounds = Sequence[Sequence[Hop]]
Ways = tuple[str, int, tuple[tuple[Hop, ...], ...]]  # kind, pieces, rounds


def _ways(rows: int, columns: int, there: Neighbours) -> Iterator[Ways]:
    middle = min(there, key=lambda cell: (_farthest(there, cell), cell), default=None)
    if middle is None:
        yield "nobody", 1, ()
        return
    yield "tree", 1, _attach_outer_cells(there, [middle], 1, [])
    healthy = {divmod(cell, columns) for cell in there}
    if cycle := [i * columns + j for i, j in longest_cycle(rows, columns, healthy)]:
        around = ring(cycle).rounds
        yield "ring", len(cycle), _attach_outer_cells(there, cycle, len(cycle), around)
    if min(rows, columns) == 1 and len(there) > 2:  # out over every other cell, back over the rest
        order = [*there][::2] + [*there][1::2][::-1]
        yield "ring", len(order), ring(order, partial(_shortest, there)).rounds
    lines = [[i * columns + j for j in range(columns)] for i in range(rows)]
    for name, side in (("row pairs", lines), ("column pairs", [*zip(*lines, strict=True)])):
        for first in (0, 1):
            pairs = zip(side[first::2], side[first + 1 :: 2], strict=False)
            rings = [[*out, *home[::-1]] for out, home in pairs if there.keys() >= {*out, *home}]
            if len(rings) > 1 and len(side[0]) > 1:
                core = [cell for cells in rings for cell in cells]
                pieces = len(rings[0])
                yield name, pieces, _attach_outer_cells(there, core, pieces, _pairs(there, rings))


def _farthest(there: Neighbours, cell: int) -> int:
    """Return the depth of a shortest-path tree rooted at this cell."""
    return max(_depths(next_hops(there, [cell])).values())


def _pairs(there: Neighbours, rings: Sequence[Sequence[int]]) -> Rounds:
    """Reduce-scatter within each ring, sum each chunk via the middle ring, then all-gather."""
    middle = len(rings) // 2
    last = len(rings) - 1
    inwards: list[list[Hop]] = []
    for t in range(max(middle, last - middle)):
        steps = [(t, t + 1)] * (t < middle) + [(last - t, last - t - 1)] * (last - t > middle)
        inwards.append(
            [
                Hop(_shortest(there, rings[a][i], rings[b][i]), (i + 1) % len(rings[a]), adds=True)
                for a, b in steps
                for i in range(len(rings[a]))
            ]
        )
    return [*scatter(rings), *inwards, *map(reverse_hops, reversed(inwards)), *gather(rings)]


def _shortest(there: Neighbours, a: int, b: int) -> Way:
    """Return a shortest path between two cells that avoids dead cells."""
    nearer = next_hops(there, [b])
    way = [a]
    while way[-1] != b:
        way.append(nearer[way[-1]])
    return tuple(way)


def _attach_outer_cells(
    there: Neighbours, core: Sequence[int], pieces: int, rounds: Rounds
) -> tuple[tuple[Hop, ...], ...]:
    """Add rounds that collect vectors from outside the core and send the result back."""
    nearer = next_hops(there, core)
    depths = _depths(nearer)
    rides = [
        [
            Hop((cell, nearer[cell]), piece, adds=True)
            for cell, far in depths.items()
            if far == depth
            for piece in range(pieces)
        ]
        for depth in range(max(depths.values()), 0, -1)
    ]
    return nonempty_rounds(*rides, *rounds, *map(reverse_hops, reversed(rides)))


def _depths(nearer: Mapping[int, int]) -> dict[int, int]:
    """Return each cell's hop count to the core. `nearer` must list the nearest cells first."""
    depths: dict[int, int] = {}
    for cell, next_one in nearer.items():
        depths[cell] = 0 if cell == next_one else depths[next_one] + 1
    return depths
