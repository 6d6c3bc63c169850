"""Transform actors as the driver knows them, and which of them take part in the deal of boxes.

A reader is *level* once it has come to where the others are: then all that follows reaches it. The
engine lets a newcomer in at a later step than the one that the others are at, so that what was
dealt to it before would never come.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from workflow.errors import DataError
from workflow.runtime.dispatcher import Dispatcher
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor
from workflow.state.journal import Journal
from workflow.types import StreamState

AGAIN_S = 0.1  # between two tries to open a stream where nobody answered
STUCK_S = 2.0  # in a call about a lost stream: its node is replaced
LOOK_S = 0.25  # how long a node looks for a new iteration before it answers "nothing"
UNREADABLE = 4  # steps in a row that are passed over; more end the run
DOOR_S = 3.0  # for a simulation to let in its first readers
LEVEL_S = 0.5  # for readers to see a first iteration, once one of them has


@dataclass
class ReaderState:
    """A transform actor as the driver knows it."""

    name: str
    node: ActorHandle
    host: str | None = None
    call: ActorFuture | None = None  # the one call under way
    seen: int = -1  # number of the last iteration it reported
    position: int = -1  # of that iteration in the stream
    held: Mapping[str, Any] | None = None  # the iteration that it holds open, until it takes of it
    held_at: float = 0.0  # time.monotonic()
    empty: bool = False  # it was asked for a new iteration and found none
    level: bool = False  # it has come to where the others are: it is dealt to
    state: StreamState | None = None  # ENDED or PRODUCER_LOST, once it said so
    opened: bool = False
    at_door: bool = False  # it is being let in, alone: a death now may take the writer with it
    newcomer: bool = False  # it came when the stream was under way: nobody waits for it
    leaving: bool = False  # it was asked to leave while the stream runs
    unreadable: int = 0  # steps in a row that were not as they should be
    unreadable_total: int = 0  # in this stream
    left: bool = False  # at the end of the run
    refused_at: float | None = None  # since when nobody answers its open; time.monotonic()
    try_at: float = 0.0  # when it opens again

    def reset(self) -> None:
        """For another stream."""
        self.refused_at, self.try_at = None, 0.0
        self.seen, self.held, self.level = -1, None, False
        self.position, self.unreadable_total = -1, 0
        self.state, self.opened, self.newcomer = None, False, False

    def may_open(self) -> bool:
        """Whether it is there, not in the stream, and not at it."""
        there = self.node.host is not None and self.call is None
        return there and not self.opened and time.monotonic() >= self.try_at

    def turned_away(self) -> float:
        """Nobody answered its open: it tries again soon. Returns for how long that has been so."""
        now, self.at_door = time.monotonic(), False
        self.refused_at = self.refused_at or now
        self.try_at = now + AGAIN_S
        return now - self.refused_at

    def runs_on(self, there: Collection[object]) -> bool:
        """Whether it need not ask what to take: it is the only one, and gets all boxes anyway."""
        return len(there) == 1 and self.level and self.state is None and not self.leaving

    def reads(self) -> bool:
        """Whether it is in the stream, as far as it knows."""
        return self.opened and self.state is None


def awaiting_readers(there: Iterable[ReaderState], *, live: bool) -> bool:
    """Whether a first iteration has to wait for somebody who is not in the stream yet.

    Not for one at the door while others are inside: its writer may wait for them to take a step
    before it lets anybody in.
    """
    there = list(there)
    inside = live and any(r.opened for r in there)

    def comes(r: ReaderState) -> bool:
        return inside and r.call is not None and r.call.method == "open"

    return any(not (r.opened or r.newcomer or comes(r)) for r in there)


def can_assign(reader: ReaderState, there: Iterable[ReaderState]) -> bool:
    """Whether no level reader has yet to come to the new iteration that this one holds.

    At the start nobody is level: all see a first iteration before one is dealt, or have had a
    moment for it.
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
    """Have all leave the stream; answers to earlier calls are of no interest."""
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
    """Have one close the stream, and take it down then."""

    def gone(answer: Any) -> None:
        host.kill(reader.node)

    inbox.expect(host.call(reader.node, "close"), gone, gone, within_s=within_s)


def skip_bad_step(node: str, times: int, error: DataError, journal: Journal) -> None:
    """A step that is not as it should be, for the so-manyth time; too many in a row end the run."""
    journal.write("stream/unreadable", node=node, why=str(error))
    if times > UNREADABLE:
        raise error


def log_survey(journal: Journal, receipt: Mapping[str, Any]) -> None:
    """What an actor saw of the simulation as a whole goes to the journal."""
    for event, fields in receipt.get("seen", ()):
        journal.write(event, **fields)


def any_requesting(there: Iterable[ReaderState], *, begun: bool) -> bool:
    """Whether a reader asks for data, or all are asking to be let in again."""
    there = list(there)
    methods = {r.call.method for r in there if r.call is not None}
    shut_out = begun and not any(r.opened for r in there) and "open" in methods
    return shut_out or any_processing(there)


def any_processing(there: Iterable[ReaderState], *more: str) -> bool:
    """Whether a reader is at the boxes of an iteration: it reads, computes, or hangs.

    Or is in one of the calls `more`.
    """
    return any(r.call is not None and r.call.method in ("take", "copy", *more) for r in there)


def all_idle(there: Iterable[ReaderState], *, live: bool) -> bool:
    """Whether no reader finds anything, or they wait for a live simulation to let them in.

    For a moment that is not so: with the door a first iteration may be there, too.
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
    """Who can take over boxes of iterations that it has yet to come to."""
    return {r.name: r for r in there if r.level and r.reads() and not r.leaving}
