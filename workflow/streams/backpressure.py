"""What a stream does when its readers are slower than the simulation: a choice, always stated.

    block        the simulation waits for room
    drop_oldest  the iteration that waits longest goes; the newest always stay
    drop_newest  the new iteration goes; what waits is delivered without gaps
    latest       one iteration waits, always the newest
    spill        what finds no room in memory waits on disk, in order; when the disk's share is
                 full too, the simulation waits

`Backlog` is the choice as plain logic: no data, no threads, no clock.
"""

from __future__ import annotations

import enum
import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, Literal, TypeVar, get_args

from workflow.errors import ConfigError

OnFull = Literal["block", "drop_oldest", "drop_newest", "latest", "spill"]
OnNoReader = Literal["wait", "drop", "spill"]
NOBODY = "nobody read the stream"  # why an iteration is lost
BROKE = "the stream broke while it waited in the producer's queue"
IN_AN_ARCHIVE = 8  # iterations of a spool that leave the disk together
T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Backpressure:
    """How a writer meets readers that are slow, or not there.

    queue:         iterations that may wait in memory.
    max_stall_s:   block and spill: a put waits for so long at most; then the newest are dropped
                   until readers go on. None: for as long as it takes.
    max_end_stall_s: at the end, readers may take nothing for so long; then what waits is lost.
                   None: for as long as it takes. Apart from max_stall_s, because a simulation that
                   has ended is not held up, and a frozen reader needs time to be replaced.
    on_no_reader:  wait: nothing is published while nobody reads (what then becomes full is
                   on_full's business); drop: it is published to nobody, as ADIOS2 does by itself,
                   and counted lost; spill: as wait, and what finds no room goes to disk.
    spill_bytes:   at most so much waits on disk; what was drained last may still lie there, too.
    spool:         folder for it; needed by spill.
    """

    on_full: OnFull = "block"
    queue: int = 2
    max_stall_s: float | None = None
    max_end_stall_s: float | None = None
    on_no_reader: OnNoReader = "wait"
    spill_bytes: int = 2**30
    spool: Path | None = None

    def __post_init__(self) -> None:
        if self.on_full not in get_args(OnFull) or self.on_no_reader not in get_args(OnNoReader):
            raise ConfigError(
                f"on_full: wanted one of {', '.join(get_args(OnFull))}; on_no_reader: one of "
                f"{', '.join(get_args(OnNoReader))}; got '{self.on_full}' and "
                f"'{self.on_no_reader}'."
            )
        if self.on_no_reader == "spill" and not self.waits:
            raise ConfigError(
                f"on_no_reader: spill keeps everything, and on_full: {self.on_full} does not: with "
                "it, wanted wait or drop. Or give on_full: spill or block."
            )
        if self.queue < 1 or self.spill_bytes < 1:
            raise ConfigError(
                f"queue: wanted 1 iteration or more, got {self.queue}; room on disk: wanted 1 "
                f"byte or more, got {self.spill_bytes}."
            )
        for name in ("max_stall_s", "max_end_stall_s"):
            limit = getattr(self, name)
            if limit is not None and not limit > 0:
                raise ConfigError(f"{name}: wanted more than 0 s, got {limit}.")
        if self.spills and self.spool is None:
            raise ConfigError("spill: wanted a folder for the spool, got none.")

    @property
    def spills(self) -> bool:
        return "spill" in (self.on_full, self.on_no_reader)

    @property
    def limit(self) -> int:
        """Iterations that may wait in memory."""
        return 1 if self.on_full == "latest" else self.queue

    @property
    def waits(self) -> bool:
        """Whether the simulation may have to wait."""
        return self.on_full in ("block", "spill")

    @property
    def queued_by_us(self) -> bool:
        """Whether this needs a queue of our own: ADIOS2 itself can only block."""
        limits = (self.max_stall_s, self.max_end_stall_s)
        return self.on_full != "block" or self.spills or limits != (None, None)


def queue_limit(parameters: Mapping[str, str], otherwise: int) -> int | None:
    """Iterations that may wait in ADIOS2's own queue; None: without bound, which must be stated.

    Raises ConfigError for a QueueLimit of 0 without `unbounded: 'true'`.
    """
    limit = str(parameters.get("QueueLimit", otherwise))
    unbounded = str(parameters.get("unbounded", "false")).lower() in ("true", "1", "yes")
    if not re.fullmatch(r"\d+", limit) or (limit == "0" and not unbounded):
        raise ConfigError(
            f"QueueLimit: wanted a number of steps from 1, got '{limit}'. 0 lets the queue eat "
            "the simulation's memory; if you want that, add unbounded: 'true'."
        )
    return int(limit) or None


def check_backpressure(pressure: Backpressure, parameters: Mapping[str, str]) -> None:
    """Refuse a queue without bound, and parameters of ADIOS2's own queue beside one of ours."""
    queue_limit(parameters, pressure.queue)
    theirs = [name for name in ("QueueLimit", "QueueFullPolicy") if name in parameters]
    if pressure.queued_by_us and theirs:
        raise ConfigError(
            f"parameters: {' and '.join(theirs)} are of ADIOS2's own queue, but on_full "
            f"{pressure.on_full} with these limits has a queue of ours in front of it. Give "
            "`queue` instead, and take them out."
        )


class Destination(enum.Enum):
    """Where an iteration that is put has to go."""

    MEMORY = "memory"
    DISK = "disk"
    NOWHERE = "nowhere"  # it is dropped
    FULL = "full"  # there is no place: wait, or drop it


@dataclass(frozen=True, kw_only=True)
class BacklogEntry(Generic[T]):
    """One entry of a backlog."""

    item: T
    size: int  # [bytes]
    place: Destination


class Backlog(Generic[T]):
    """Iterations that wait for their turn, oldest first: their order and their bounds.

    `admit` says where a new one has to go, and takes out what has to make room for it; `add` puts
    it there; `take` gives the oldest. At any time, admitted = taken + dropped + waiting.
    """

    def __init__(self, pressure: Backpressure) -> None:
        self._pressure = pressure
        self._waiting: deque[BacklogEntry[T]] = deque()
        self.in_memory = self.on_disk = 0  # iterations
        self.disk_bytes = 0
        self.spilled = self.taken = self.high_water = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def admit(
        self, size: int, *, may_spill: bool = True
    ) -> tuple[Destination, BacklogEntry[T] | None]:
        """Where an iteration of so many bytes goes now, and the one that goes in its stead.

        `may_spill`: whether the disk may be used at this moment, if the choice has one.
        """
        on_full = self._pressure.on_full
        if self.in_memory < self._pressure.limit:
            return Destination.MEMORY, None
        if on_full in ("drop_oldest", "latest"):
            return Destination.MEMORY, self._pop()
        if on_full == "drop_newest":
            return Destination.NOWHERE, None
        spills = on_full == "spill" or (may_spill and self._pressure.on_no_reader == "spill")
        if spills and self.disk_bytes + size <= self._pressure.spill_bytes:
            return Destination.DISK, None
        return Destination.FULL, None

    def full(self, size: int) -> bool:
        """Whether there is no place at all for an iteration of so many bytes."""
        if not self._pressure.waits or self.in_memory < self._pressure.limit:
            return False
        room = self._pressure.spill_bytes - self.disk_bytes
        return self._pressure.on_full == "block" or room < size

    def counters(self) -> dict[str, float]:
        """spilled, drained (taken), waiting, high_water (most that waited at once)."""
        return {
            "spilled": self.spilled,
            "drained": self.taken,
            "waiting": len(self),
            "high_water": self.high_water,
        }

    def add(self, item: T, size: int, place: Destination) -> None:
        """Put it behind all others, in the place that `admit` said."""
        assert place in (Destination.MEMORY, Destination.DISK), place
        self._waiting.append(BacklogEntry(item=item, size=size, place=place))
        if place is Destination.MEMORY:
            self.in_memory += 1
        else:
            self.on_disk += 1
            self.disk_bytes += size
            self.spilled += 1
        self.high_water = max(self.high_water, len(self._waiting))

    def take(self) -> BacklogEntry[T] | None:
        """The oldest, if there is one."""
        if not self._waiting:
            return None
        self.taken += 1
        return self._pop()

    def clear(self) -> list[BacklogEntry[T]]:
        """All that wait; the backlog is empty then."""
        return [self._pop() for _ in range(len(self._waiting))]

    def _pop(self) -> BacklogEntry[T]:
        oldest = self._waiting.popleft()
        if oldest.place is Destination.MEMORY:
            self.in_memory -= 1
        else:
            self.on_disk -= 1
            self.disk_bytes -= oldest.size
        return oldest
