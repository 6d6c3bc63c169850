"""All-reduce strategies: plug-ins for `reducer.averaging`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol, runtime_checkable

from workflow.averaging.grid import grid
from workflow.averaging.mesh import mesh
from workflow.averaging.plans import AllReducePlan, LinkCosts, direct, estimate_seconds, ring
from workflow.errors import ConfigError


@runtime_checkable
class Averaging(Protocol):
    """Chooses an all-reduce plan. The result must depend only on the arguments."""

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        """Return the plan for one all-reduce.

        Args:
            members: Indices of the available learners or reducers.
            size: Size of one vector in bytes; 0 if not yet known.
            links: The network's cost model.
        """
        ...


@dataclass(frozen=True)
class Direct:
    """Two all-to-all rounds, each member summing one chunk. Suits few members or long vectors."""

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        return direct(members)


@dataclass(frozen=True)
class Ring:
    """Ring all-reduce, ordered to avoid slow links where possible."""

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        return ring(greedy_ring_order(members, links))


@dataclass(frozen=True, kw_only=True)
class Grid:
    """All-reduce in small groups along each axis of a grid. Sends few messages for many members.

    Attributes:
        dimensions: Number of grid axes; at least 1.
    """

    dimensions: int = 2

    def __post_init__(self) -> None:
        if self.dimensions < 1:
            raise ConfigError(f"Grid: dimensions must be at least 1 (got {self.dimensions}).")

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        return grid(members, self.dimensions)


@dataclass(frozen=True, kw_only=True)
class Mesh:
    """All-reduce for 2-D mesh networks. Uses only neighbour links and avoids dead cells.

    Members are placed row by row; `plan` raises ConfigError if they do not fit.

    Attributes:
        rows: Number of rows; at least 1.
        columns: Number of columns; at least 1.
    """

    rows: int
    columns: int

    def __post_init__(self) -> None:
        if min(self.rows, self.columns) < 1:
            raise ConfigError(f"Mesh: rows and columns must be at least 1 (got {self}).")

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        cells = set(range(self.rows * self.columns))
        if not set(members) <= cells:
            raise ConfigError(
                f"Mesh: member {max(members)} is outside the {self.rows} x {self.columns} mesh. "
                "Increase rows or columns."
            )
        return mesh(self.rows, self.columns, frozenset(cells - set(members)))


@dataclass(frozen=True)
class Cheapest:
    """The default: a run uses the direct all-reduce, or a grid if it has many learners.

    `plan` returns the direct, ring or grid plan estimated to be fastest on the given links.
    """

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        costs = links.latency_s, links.bytes_per_s, links.switch, frozenset(links.slower.items())
        return _cheapest(tuple(members), size, *costs)


@lru_cache(maxsize=8)
def _cheapest(
    members: tuple[int, ...],
    size: int,
    latency_s: float,
    bytes_per_s: float,
    switch: bool,
    slower: frozenset[tuple[tuple[int, int], float]],
) -> AllReducePlan:
    links = LinkCosts(
        latency_s=latency_s, bytes_per_s=bytes_per_s, switch=switch, slower=dict(slower)
    )
    return min(candidates(members, links), key=lambda plan: estimate_seconds(plan, size, links))


def candidates(members: Sequence[int], links: LinkCosts) -> Iterator[AllReducePlan]:
    """Yield the plans to compare. Earlier ones win ties."""
    yield direct(members)
    if len(members) > 2:
        yield ring(greedy_ring_order(members, links))
    for dimensions in (2, 3):
        if len(members) >= 2**dimensions:
            yield grid(members, dimensions)


def greedy_ring_order(members: Sequence[int], links: LinkCosts) -> list[int]:
    """Order members by always following the fastest link, from the best starting member."""
    order = sorted(members)
    if not links.slower:
        return order
    rounds = [_from(start, order, links) for start in order]
    return min(rounds, key=lambda way: (max(_costs(way, links)), sum(_costs(way, links)), way))


def _from(start: int, order: Sequence[int], links: LinkCosts) -> list[int]:
    way = [start]
    left = set(order) - {start}
    while left:
        way.append(min(left, key=lambda cell: (links.slower.get((way[-1], cell), 1.0), cell)))
        left.remove(way[-1])
    return way


def _costs(way: Sequence[int], links: LinkCosts) -> list[float]:
    return [links.slower.get(link, 1.0) for link in zip(way, [*way[1:], way[0]], strict=True)]
