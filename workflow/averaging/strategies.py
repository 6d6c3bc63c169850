"""How several reducers add up: plug-ins for `reducer.averaging`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from workflow.averaging.grid import grid
from workflow.averaging.mesh import mesh
from workflow.averaging.plans import AllReducePlan, LinkCosts, direct, estimate_seconds, ring
from workflow.errors import ConfigError


@runtime_checkable
class Averaging(Protocol):
    """A choice of plan. Pure: whoever knows members and links has the same one."""

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        """For those who live now, and vectors of `size` bytes."""
        ...


@dataclass(frozen=True)
class Direct:
    """Everybody adds up one piece of all: two rounds. For few members, or long vectors."""

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        return direct(members)


@dataclass(frozen=True)
class Ring:
    """From neighbour to neighbour, round slow links as far as there is a way round them."""

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        return ring(greedy_ring_order(members, links))


@dataclass(frozen=True, kw_only=True)
class Grid:
    """In small groups, in as many rounds as dimensions: few messages. For many members."""

    dimensions: int = 2

    def __post_init__(self) -> None:
        if self.dimensions < 1:
            raise ConfigError(f"Grid: wanted 1 dimension or more, got {self.dimensions}.")

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        return grid(members, self.dimensions)


@dataclass(frozen=True, kw_only=True)
class Mesh:
    """For machines whose network is a mesh: neighbours only, round the cells that are dead."""

    rows: int
    columns: int

    def __post_init__(self) -> None:
        if min(self.rows, self.columns) < 1:
            raise ConfigError(f"Mesh: wanted rows and columns of 1 or more, got {self}.")

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        cells = set(range(self.rows * self.columns))
        if not set(members) <= cells:
            raise ConfigError(
                f"Mesh: wanted at most {self.rows} x {self.columns} members, got number "
                f"{max(members)}. Give it more rows or columns."
            )
        return mesh(self.rows, self.columns, frozenset(cells - set(members)))


@dataclass(frozen=True)
class Cheapest:
    """What takes the least time by the links that were measured."""

    def plan(self, members: Sequence[int], *, size: int, links: LinkCosts) -> AllReducePlan:
        return min(candidates(members, links), key=lambda plan: estimate_seconds(plan, size, links))


def candidates(members: Sequence[int], links: LinkCosts) -> Iterator[AllReducePlan]:
    """Plans worth a comparison; of equals the first is taken."""
    yield direct(members)
    if len(members) > 2:
        yield ring(greedy_ring_order(members, links))
    for dimensions in (2, 3):
        if len(members) >= 2**dimensions:
            yield grid(members, dimensions)


def greedy_ring_order(members: Sequence[int], links: LinkCosts) -> list[int]:
    """An order in which each is followed by who is reached soonest; the start is the best one."""
    order = sorted(members)
    rounds = [_from(start, order, links) for start in order]
    return min(rounds, key=lambda way: (max(_costs(way, links)), sum(_costs(way, links)), way))


def _from(start: int, order: Sequence[int], links: LinkCosts) -> list[int]:
    way, left = [start], set(order) - {start}
    while left:
        way.append(min(left, key=lambda cell: (links.slower.get((way[-1], cell), 1.0), cell)))
        left.remove(way[-1])
    return way


def _costs(way: Sequence[int], links: LinkCosts) -> list[float]:
    return [links.slower.get(link, 1.0) for link in zip(way, [*way[1:], way[0]], strict=True)]
