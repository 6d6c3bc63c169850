"""The driver's state for each transform actor, and the rules for which actors receive boxes.

A reader is in sync once it is at the same position as the others; it then sees every later
iteration. The engine admits a new reader at a later step than the others have reached, so boxes
assigned to it any earlier would never arrive.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from workflow.data.types import StreamState
from workflow.ingest.messages import IterationInfo, Share
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.streams.sst.contact import Contact

RETRY_S = 0.1  # interval between attempts after a refused connection
POLL_WAIT_S = 0.25  # how long an actor polls for a new iteration per call
HANDSHAKE_S = 3.0  # time for a simulation to admit its initial readers
SYNC_S = 0.5  # time for all readers to see the first iteration once one has


@dataclass(frozen=True, kw_only=True)
class Lease:
    """Lets a reader transform its boxes of several iterations in one call; see `leases`.

    Attributes:
        hosts: Those of the readers among which the boxes are divided, by name.
        length: The most iterations.
        lists: The number of lists of samples that the call returns for each.
        slots: The same for the objects with large arrays; see `packing`.
        wait_s: How long it waits for them.
        share: The call's argument, unless there is only one reader.
        since: The position that a reader must have reached to get the lease.
        lost: The readers that have failed since it was granted, with the reasons.
    """

    hosts: Mapping[str, str | None]
    length: int
    lists: int
    slots: int
    wait_s: float
    share: Share | None = None
    since: int = 0
    lost: dict[str, str] = field(default_factory=dict)


class Connection(Enum):
    """How far a reader has come with a stream. It only advances, until a refusal or new stream."""

    CLOSED = auto()
    HANDSHAKING = auto()  # it connects directly, so its death could crash the writer
    OPEN = auto()
    IN_SYNC = auto()  # with the others, so it receives boxes
    DISCONNECTED = auto()  # at the end of the run


@dataclass
class ReaderState:
    """The driver's view of an actor that reads a stream. Only its methods change `connection`.

    Times are values of `time.monotonic`.
    """

    name: str
    node: ActorHandle
    host: str | None = None  # its machine
    call: ActorFuture | None = None  # the pending call
    last_iteration: int = -1  # number of the last iteration that it reported
    position: int = -1  # of that iteration in the stream
    held: IterationInfo | None = None  # the iteration that it holds open, until it is sent boxes
    held_at: float = 0.0
    empty: bool = False  # its last poll found no new iteration
    empty_since: float | None = None  # of the first such poll after its last iteration
    connection: Connection = Connection.CLOSED
    state: StreamState | None = None  # ENDED or PRODUCER_LOST, once reported
    joined_late: bool = False  # the stream was already running, so nothing waits for it
    leaving: bool = False  # it was asked to leave while the stream runs
    unreadable: int = 0  # consecutive unreadable steps
    unreadable_total: int = 0  # in this stream
    connecting_at: float = 0.0  # time of the latest connection attempt
    refused_at: float | None = None  # time of the first refused connection
    retry_at: float = 0.0  # time of the next connection attempt
    tried: Contact | None = None  # in the latest attempt
    stale: Contact | None = None  # see `StaleContact`
    last_lease: Lease | None = None

    @property
    def handshaking(self) -> bool:
        return self.connection is Connection.HANDSHAKING

    @property
    def opened(self) -> bool:
        return self.connection not in (Connection.CLOSED, Connection.HANDSHAKING)

    @property
    def in_sync(self) -> bool:
        return self.connection is Connection.IN_SYNC

    @property
    def disconnected(self) -> bool:
        return self.connection is Connection.DISCONNECTED

    def note_connecting(self, *, directly: bool) -> None:
        self.connection = Connection.HANDSHAKING if directly else Connection.CLOSED
        self.connecting_at = time.monotonic()

    def note_opened(self) -> None:
        self.connection = Connection.OPEN
        self.refused_at = None

    def note_in_sync(self) -> None:
        if self.connection is Connection.OPEN:
            self.connection = Connection.IN_SYNC

    def note_disconnected(self) -> None:
        self.connection = Connection.DISCONNECTED

    def reset(self) -> None:
        """Reset the state for a new stream."""
        self.last_iteration = -1
        self.position = -1
        self.held = None
        self.empty_since = None
        if self.opened:
            self.connection = Connection.CLOSED
        self.state = None
        self.joined_late = False
        self.unreadable_total = 0
        self.refused_at = None
        self.retry_at = 0.0

    def may_open(self) -> bool:
        """Return whether the actor is idle, unconnected and due for a connection attempt."""
        started = self.node.host is not None
        idle = started and self.call is None
        return idle and not self.opened and time.monotonic() >= self.retry_at

    def note_refusal(self) -> float:
        """Schedule a retry, and return the seconds since the first refused connection."""
        now = time.monotonic()
        self.connection = Connection.CLOSED
        self.refused_at = self.refused_at or now
        self.retry_at = now + RETRY_S
        return now - self.refused_at

    def is_sole_reader(self, readers: Collection[object]) -> bool:
        """Return whether it is the only one of `readers`, and so needs no assignment."""
        return len(readers) == 1 and self.is_steady()

    def is_steady(self) -> bool:
        """Return whether it can be expected to see every further iteration."""
        return self.in_sync and self.state is None and not self.leaving

    @property
    def lease(self) -> Lease | None:
        """The lease of its pending call, if that has one."""
        return self.last_lease if self.is_calling("poll_and_transform") else None

    def is_reading(self) -> bool:
        """Return whether the reader is connected and has not seen the stream end."""
        return self.opened and self.state is None

    def is_calling(self, *methods: str) -> bool:
        """Return whether its pending call is to one of these methods."""
        return self.call is not None and self.call.method in methods


# ---------------------------------------------------------------- who receives boxes


def awaiting_readers(readers: Iterable[ReaderState], *, live: bool) -> bool:
    """Return whether the first iteration must wait for a reader that has not connected.

    On a live stream, a connecting reader is not awaited if others are connected: the writer may
    admit it only after they have consumed a step.
    """
    readers = list(readers)
    awaited = [reader for reader in readers if not (reader.opened or reader.joined_late)]
    if awaited and live and any(reader.opened for reader in readers):
        return not all(reader.is_calling("open") for reader in awaited)
    return bool(awaited)


def can_assign(reader: ReaderState, readers: Iterable[ReaderState]) -> bool:
    """Return whether the new iteration that `reader` holds can be assigned.

    A reader that is out of sync waits for those in sync to reach its position. At the start none is
    in sync, so it waits up to SYNC_S for all to see a first iteration.
    """
    if reader.in_sync:
        return True
    reading = [other for other in readers if other.is_reading()]
    in_sync = [other for other in reading if other.in_sync]
    if in_sync:
        return all(other.position >= reader.position for other in in_sync)
    waited_s = time.monotonic() - reader.held_at
    return all(other.held is not None for other in reading) or waited_s > SYNC_S


def eligible_readers(position: int, readers: Iterable[ReaderState]) -> dict[str, str | None]:
    """Return the hosts, by name, of the readers that are at a position or will reach it.

    Readers that are leaving are included only if there are no others.
    """
    eligible = []
    for reader in readers:
        will_reach = reader.in_sync and reader.position < position
        if reader.is_reading() and (reader.position == position or will_reach):
            eligible.append(reader)
    staying = [reader for reader in eligible if not reader.leaving]
    return {reader.name: reader.host for reader in staying or eligible}


def takeover_candidates(readers: Iterable[ReaderState]) -> dict[str, ReaderState]:
    """Return the readers that are eligible to take over a failed reader's boxes."""
    return {
        reader.name: reader
        for reader in readers
        if reader.is_steady() and reader.opened and reader.lease is None
    }


def pending_leases(readers: Iterable[ReaderState]) -> list[Lease]:
    """Return the leases of the readers' pending calls."""
    return [lease for reader in readers if (lease := reader.lease) is not None]


# ---------------------------------------------------------------- what the readers are doing


def any_requesting(readers: Iterable[ReaderState], *, begun: bool) -> bool:
    """Return whether a reader is requesting data, or all are trying to reconnect."""
    readers = list(readers)
    cut_off = begun and not any(reader.opened for reader in readers)
    reconnecting = cut_off and any(reader.is_calling("open") for reader in readers)
    shares = any(lease.share for lease in pending_leases(readers))
    return reconnecting or shares or any_processing(readers)


def disagreement_s(readers: Collection[ReaderState]) -> float:
    """Return for how long one reader has held an iteration that another polls for in vain."""
    holding = [reader for reader in readers if reader.held is not None]
    began = [
        max(holder.held_at, other.empty_since)
        for holder in holding
        for other in readers
        if other.empty and other.empty_since is not None and other.is_steady()
        if other.position < holder.position
    ]
    return time.monotonic() - min(began) if began else 0.0


def any_processing(readers: Iterable[ReaderState], *more: str) -> bool:
    """Return whether any reader is reading assigned boxes, or is in a method named in `more`."""
    return any(reader.is_calling("transform", "copy_boxes", *more) for reader in readers)


def all_idle(readers: Iterable[ReaderState], *, live: bool) -> bool:
    """Return whether the readers find no data, or are waiting for a live writer to admit them.

    This is False for the first HANDSHAKE_S seconds of connecting, because an iteration may arrive
    together with the connection.
    """
    active = [reader for reader in readers if reader.state is None]
    handshakes_began = [
        reader.connecting_at
        for reader in active
        if reader.handshaking and reader.call and reader.refused_at is None
    ]
    if handshakes_began and time.monotonic() - min(handshakes_began) < HANDSHAKE_S:
        return False
    connected = [reader for reader in active if reader.opened]
    if not connected or not all(reader.opened or reader.joined_late for reader in active):
        return live
    return all(reader.empty for reader in connected)
