"""The optional members of producers, of their iterators and of the iterations in a stream.

Test for one with `workflow.data.abilities.transform_abilities.supports`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sized
from typing import Protocol

from workflow.data.abilities.transform_abilities import supports
from workflow.data.protocols import Producer
from workflow.data.types import Member

log = logging.getLogger(__name__)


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


def discard_iterations(iterations: object) -> None:
    """Close iterations that are no longer needed, and only log an error in their clean-up.

    Never leave them to the garbage collector. It would run the clean-up, and with it the change of
    `GlobalState`, in the middle of other code in any thread.
    """
    try:
        close_iterations(iterations)
    except Exception:  # a plug-in may raise anything
        log.info("A producer failed to clean up.", exc_info=True)


def member_of(arrival: object) -> Member | None:
    """See `FromMember`."""
    return arrival.member if supports(arrival, FromMember) else None
