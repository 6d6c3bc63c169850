"""Policies for streams whose readers are slower than the simulation.

- block: the simulation waits for space in the queue.
- drop_oldest: the oldest queued iteration is dropped.
- drop_newest: the new iteration is dropped; queued ones are all delivered.
- latest: only the newest iteration is queued.
- spill: overflow is queued on disk, in order; at the disk limit the simulation waits.

`Backlog` implements the policies without I/O, threads or clocks.
"""

from __future__ import annotations

import enum
import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, get_args

from workflow.errors import ConfigError

OnFull = Literal["block", "drop_oldest", "drop_newest", "latest", "spill"]
OnNoReader = Literal["wait", "drop", "spill"]
NOBODY = "the stream had no reader"  # loss reason
BROKE = "the stream broke while it waited in the producer's queue"
IN_AN_ARCHIVE = 8  # iterations per spool archive; they are deleted together


@dataclass(frozen=True, kw_only=True)
class Backpressure:
    """A writer's policy for slow or absent readers.

    Attributes:
        on_full: What to do when the queue is full; see the module docstring.
        queue: Maximum number of iterations queued in memory.
        max_stall_s: With block or spill, the seconds that `put` may wait. After that, new
            iterations are dropped until readers resume. None means no limit.
        max_end_stall_s: Seconds that readers may stall during `close` before queued iterations are
            lost. None means no limit. This is separate from `max_stall_s` because waiting no longer
            delays the simulation, and replacing an unresponsive reader takes time.
        on_no_reader: "wait" publishes nothing without a reader, and `on_full` applies as the queue
            fills. "drop" publishes anyway, as ADIOS2 does, and counts the iterations as lost.
            "spill" is like "wait", but overflows to disk.
        spill_bytes: Maximum bytes queued on disk, excluding drained data awaiting deletion.
        spool: Folder for spilled iterations; required for spill. Other files in it are kept.

    Raises:
        ConfigError: A value is out of range, or the policies conflict.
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
                f"on_full must be one of {', '.join(get_args(OnFull))} and on_no_reader one of "
                f"{', '.join(get_args(OnNoReader))}; got '{self.on_full}' and "
                f"'{self.on_no_reader}'."
            )
        if self.on_no_reader == "spill" and not self.waits:
            raise ConfigError(
                "on_no_reader: spill keeps every iteration, which conflicts with on_full: "
                f"{self.on_full}. Set on_no_reader to wait or drop, or on_full to spill or block."
            )
        if self.queue < 1 or self.spill_bytes < 1:
            raise ConfigError(
                f"queue must be at least 1 iteration (got {self.queue}) and the spill limit at "
                f"least 1 byte (got {self.spill_bytes})."
            )
        for name in ("max_stall_s", "max_end_stall_s"):
            limit = getattr(self, name)
            if limit is not None and not limit > 0:
                raise ConfigError(f"{name} must be more than 0 s, got {limit}.")
        if self.spills and self.spool is None:
            raise ConfigError("spill requires a spool folder. Set Backpressure.spool.")

    @property
    def spills(self) -> bool:
        return "spill" in (self.on_full, self.on_no_reader)

    @property
    def limit(self) -> int:
        """Maximum number of iterations queued in memory."""
        return 1 if self.on_full == "latest" else self.queue

    @property
    def waits(self) -> bool:
        """Whether the simulation may have to wait."""
        return self.on_full in ("block", "spill")

    @property
    def queued_by_us(self) -> bool:
        """Whether the policy needs Billow's queue in front of ADIOS2's blocking one."""
        limits = (self.max_stall_s, self.max_end_stall_s)
        return self.on_full != "block" or self.spills or limits != (None, None)


def queue_limit(parameters: Mapping[str, str], otherwise: int) -> int | None:
    """Return the capacity of ADIOS2's queue in iterations, or None if it is unbounded.

    Raises:
        ConfigError: QueueLimit is malformed, or is 0 without `unbounded: 'true'`.
    """
    limit = str(parameters.get("QueueLimit", otherwise))
    unbounded = str(parameters.get("unbounded", "false")).lower() in ("true", "1", "yes")
    if not re.fullmatch(r"\d+", limit) or (limit == "0" and not unbounded):
        raise ConfigError(
            f"QueueLimit must be a positive number of steps, got '{limit}'. With 0 the queue can "
            "exhaust the simulation's memory; to allow that, add unbounded: 'true'."
        )
    return int(limit) or None


def check_backpressure(pressure: Backpressure, parameters: Mapping[str, str]) -> None:
    """Reject an invalid QueueLimit, and ADIOS2 queue parameters if Billow's queue is used."""
    queue_limit(parameters, pressure.queue)
    theirs = [name for name in ("QueueLimit", "QueueFullPolicy") if name in parameters]
    if pressure.queued_by_us and theirs:
        raise ConfigError(
            f"parameters: {' and '.join(theirs)} cannot be set, because on_full "
            f"{pressure.on_full} with these limits uses Billow's queue in front of ADIOS2's own "
            "queue. Set `queue` instead."
        )


class Destination(enum.Enum):
    """Where to store a new iteration."""

    MEMORY = "memory"
    DISK = "disk"
    NOWHERE = "nowhere"  # it is dropped
    FULL = "full"  # no space: the caller waits or drops it


@dataclass(frozen=True, kw_only=True)
class BacklogEntry[T]:
    """One entry of a backlog."""

    item: T
    size: int  # [bytes]
    place: Destination


class Backlog[T]:
    """A bounded FIFO queue of iterations.

    `admit` chooses a destination and evicts if necessary, `add` enqueues, and `take` dequeues. At
    any time, admitted = taken + dropped + waiting.
    """

    def __init__(self, pressure: Backpressure) -> None:
        self._pressure = pressure
        self._waiting: deque[BacklogEntry[T]] = deque()
        self.in_memory = 0  # iterations
        self.disk_bytes = 0
        self.spilled = self.taken = self.high_water = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def admit(
        self, size: int, *, may_spill: bool = True
    ) -> tuple[Destination, BacklogEntry[T] | None]:
        """Return the destination of a new iteration and the entry evicted for it, if any.

        Args:
            size: Size of the iteration in bytes.
            may_spill: Whether `on_no_reader: spill` currently applies.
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
        """Return whether an iteration of `size` bytes would have to wait."""
        if not self._pressure.waits or self.in_memory < self._pressure.limit:
            return False
        free_bytes = self._pressure.spill_bytes - self.disk_bytes
        return self._pressure.on_full == "block" or free_bytes < size

    def counters(self) -> dict[str, float]:
        """Return spilled, drained (dequeued), waiting and high_water (peak queue length)."""
        return {
            "spilled": self.spilled,
            "drained": self.taken,
            "waiting": len(self),
            "high_water": self.high_water,
        }

    def add(self, item: T, size: int, place: Destination) -> None:
        """Enqueue an item at the destination that `admit` returned."""
        assert place in (Destination.MEMORY, Destination.DISK), place
        self._waiting.append(BacklogEntry(item=item, size=size, place=place))
        if place is Destination.MEMORY:
            self.in_memory += 1
        else:
            self.disk_bytes += size
            self.spilled += 1
        self.high_water = max(self.high_water, len(self._waiting))

    def take(self) -> BacklogEntry[T] | None:
        """Remove and return the oldest entry, or None."""
        if not self._waiting:
            return None
        self.taken += 1
        return self._pop()

    def clear(self) -> list[BacklogEntry[T]]:
        """Remove and return all entries."""
        return [self._pop() for _ in range(len(self._waiting))]

    def _pop(self) -> BacklogEntry[T]:
        oldest = self._waiting.popleft()
        if oldest.place is Destination.MEMORY:
            self.in_memory -= 1
        else:
            self.disk_bytes -= oldest.size
        return oldest
