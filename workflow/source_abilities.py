"""The optional members of producers, of their iterators and of the iterations in a stream.

Test for one with `workflow.transform_abilities.supports`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sized
from typing import Protocol

from workflow.protocols import Producer
from workflow.transform_abilities import supports
from workflow.types import Member


class ListsOutputs(Producer, Protocol):
    @property
    def outputs(self) -> Sized:
        """The numbers of the iterations that it writes."""


class EstimatesSize(Producer, Protocol):
    def iteration_bytes(self) -> int:
        """Return the largest size of one iteration in memory."""


class HasRanks(Protocol):
    @property
    def pids(self) -> Iterable[int]:
        """The processes behind a result of `Producer.iterations`, by rank."""


class Closes(Protocol):
    def close(self) -> None:
        """End the simulation behind a result of `Producer.iterations`."""


class FromMember(Protocol):
    @property
    def member(self) -> Member:
        """The member of an ensemble that wrote an `Arrival`."""


def close_iterations(iterations: object) -> None:
    """Close a result of `Producer.iterations`, if it `Closes`."""
    if supports(iterations, Closes):
        iterations.close()


def member_of(arrival: object) -> Member | None:
    """See `FromMember`."""
    return arrival.member if supports(arrival, FromMember) else None
