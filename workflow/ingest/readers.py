"""The driver's state for each transform actor, and the rules for which actors receive boxes.

A reader is in sync (`level`) once it is at the same position as the others; it then sees every
later iteration. The engine admits a new reader at a later step than the others have reached, so
boxes assigned to it any earlier would never arrive.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from workflow.errors import DataError
from workflow.runtime.dispatcher import STARTUP_S, Dispatcher
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor
from workflow.state.journal import Journal
from workflow.types import StreamState

AGAIN_S = 0.1  # retry interval after a refused connection
STUCK_S = 2.0  # an actor whose call on a lost stream takes longer is replaced
LOOK_S = 0.25  # how long an actor polls for a new iteration per call
UNREADABLE = 4  # consecutive unreadable steps to skip; more end the run
DOOR_S = 3.0  # time for a simulation to admit its initial readers
LEVEL_S = 0.5  # time for all readers to see the first iteration once one has


@dataclass
class ReaderState:
    """The driver's view of a transform actor."""

    name: str
    node: ActorHandle
    host: str | None = None
    call: ActorFuture | None = None  # the pending call
    seen: int = -1  # number of the last iteration it reported
    position: int = -1  # of that iteration in the stream
    held: Mapping[str, Any] | None = None  # metadata of the iteration that it holds open
    held_at: float = 0.0  # time.monotonic()
    empty: bool = False  # its last poll found no new iteration
    level: bool = False  # in sync with the others, so it receives boxes
    state: StreamState | None = None  # ENDED or PRODUCER_LOST, once reported
    opened: bool = False
    at_door: bool = False  # connecting directly: its death could crash the writer
    newcomer: bool = False  # joined a running stream, so nothing waits for it
    leaving: bool = False  # it was asked to leave while the stream runs
    unreadable: int = 0  # consecutive unreadable steps
    unreadable_total: int = 0  # in this stream
    left: bool = False  # disconnected at the end of the run
    refused_at: float | None = None  # time.monotonic() of the first refused connection
    try_at: float = 0.0  # time of the next connection attempt

    def reset(self) -> None:
        """Reset the state for a new stream."""
        self.refused_at, self.try_at = None, 0.0
        self.seen, self.held, self.level = -1, None, False
        self.position, self.unreadable_total = -1, 0
        self.state, self.opened, self.newcomer = None, False, False

    def may_open(self) -> bool:
        """Return whether the actor is idle, unconnected and due for a connection attempt."""
        there = self.node.host is not None and self.call is None
        return there and not self.opened and time.monotonic() >= self.try_at

    def turned_away(self) -> float:
        """Schedule a retry, and return the seconds since the first refused connection."""
        now, self.at_door = time.monotonic(), False
        self.refused_at = self.refused_at or now
        self.try_at = now + AGAIN_S
        return now - self.refused_at

    def runs_on(self, there: Collection[object]) -> bool:
        """Return whether this is the sole reader, which needs no assignment."""
        return len(there) == 1 and self.level and self.state is None and not self.leaving

    def reads(self) -> bool:
        """Return whether the reader is connected and has not seen the stream end."""
        return self.opened and self.state is None


def extra_time_s(call: ActorFuture, open_timeout_s: float) -> float:
    """Return how much longer than others a call may take. Starting includes the imports."""
    return {"start": max(STARTUP_S, open_timeout_s), "open": open_timeout_s}.get(call.method, 0.0)


def awaiting_readers(there: Iterable[ReaderState], *, live: bool) -> bool:
    """Return whether the first iteration must wait for a reader that has not connected.

    On a live stream, a connecting reader is not awaited if others are connected: the writer may
    admit it only after they have consumed a step.
    """
    there = list(there)
    inside = live and any(r.opened for r in there)

    def comes(r: ReaderState) -> bool:
        return inside and r.call is not None and r.call.method == "open"

    return any(not (r.opened or r.newcomer or comes(r)) for r in there)


def can_assign(reader: ReaderState, there: Iterable[ReaderState]) -> bool:
    """Return whether the new iteration that `reader` holds can be assigned.

    A reader that is out of sync waits for those in sync to reach its position. At the start none is
    in sync, so it waits up to LEVEL_S for all to see a first iteration.
    """
    if reader.level:
        return True
    reading = [r for r in there if r.reads()]
    if any(r.level for r in reading):
        return not any(r.level and r.position < reader.position for r in reading)
    waited_s = time.monotonic() - reader.held_at
    return all(r.held is not None for r in reading) or waited_s > LEVEL_S


def members(number: int, there: Iterable[ReaderState]) -> dict[str, str | None]:
    """Return the hosts, by name, of readers that hold the position `number` or will reach it."""
    come = [
        r
        for r in there
        if r.reads() and (r.position == number or (r.level and r.position < number))
    ]
    staying = [r for r in come if not r.leaving]
    return {r.name: r.host for r in staying or come}


def disconnect_all(
    there: Iterable[ReaderState], host: Executor, inbox: Dispatcher
) -> dict[str, ActorFuture]:
    """Disconnect all readers, discarding pending results. Return the close calls by name."""
    calls = {}
    for reader in there:
        inbox.forget(reader.call)
        if not reader.opened:
            host.kill(reader.node)
        elif not reader.left:
            calls[reader.name] = host.call(reader.node, "close")
            reader.left = True
    return calls


def retire_reader(
    reader: ReaderState, host: Executor, inbox: Dispatcher, *, within_s: float
) -> None:
    """Ask a reader to close the stream, then kill its actor."""

    def gone(answer: Any) -> None:
        host.kill(reader.node)

    inbox.expect(host.call(reader.node, "close"), gone, gone, within_s=within_s)


def skip_bad_step(node: str, times: int, error: DataError, journal: Journal) -> None:
    """Log an unreadable step, and raise `error` after more than UNREADABLE in a row."""
    journal.write("stream/unreadable", node=node, why=str(error))
    if times > UNREADABLE:
        raise error


def log_survey(journal: Journal, receipt: Mapping[str, Any]) -> None:
    """Write the plasma preview events of an actor's result to the journal."""
    for event, fields in receipt.get("seen", ()):
        journal.write(event, **fields)


def any_requesting(there: Iterable[ReaderState], *, begun: bool) -> bool:
    """Return whether a reader is requesting data, or all are trying to reconnect."""
    there = list(there)
    methods = {r.call.method for r in there if r.call is not None}
    shut_out = begun and not any(r.opened for r in there) and "open" in methods
    return shut_out or any_processing(there)


def any_processing(there: Iterable[ReaderState], *more: str) -> bool:
    """Return whether any reader is in a `take` or `copy` call, or in a method named in `more`."""
    return any(r.call is not None and r.call.method in ("take", "copy", *more) for r in there)


def all_idle(there: Iterable[ReaderState], *, live: bool) -> bool:
    """Return whether the readers find no data, or are waiting for a live writer to admit them.

    This is False for the first DOOR_S seconds of connecting, because an iteration may arrive
    together with the connection.
    """
    there = [r for r in there if r.state is None]
    knocking = [r.call.made_at for r in there if r.at_door and r.call and r.refused_at is None]
    if knocking and time.monotonic() - min(knocking) < DOOR_S:
        return False
    reading = [r for r in there if r.opened]
    if not reading or any(not (r.opened or r.newcomer) for r in there):
        return live
    return all(r.empty for r in reading)


def takeover_candidates(there: Iterable[ReaderState]) -> dict[str, ReaderState]:
    """Return the readers that are eligible to take over a failed reader's boxes."""
    return {r.name: r for r in there if r.level and r.reads() and not r.leaving}
