"""An in-process stream for single-threaded runs.

`put` never blocks: the caller steps the producer only while `full()` is false. Arrays are copied
once in `put`, and readers share the read-only copies.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from workflow.data.types import Frame, Missed, Series, StreamState
from workflow.errors import StreamError
from workflow.streams.backpressure import BROKE, NOBODY, Backlog, Backpressure, Destination
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.layout_opener import LayoutOpener
from workflow.streams.openpmd.schema import Layout
from workflow.streams.readers.held import require_released

if TYPE_CHECKING:
    from workflow.streams.writers.spool import Spool

ROOMY = Backpressure(on_full="block")


class MemoryStream:
    """An in-process `StreamWriter` with a bounded queue per reader.

    Every reader receives every iteration that is not dropped. With `block`, each reader's queue
    holds `pressure.queue` iterations. With other policies, the backlog advances when all
    readers are ready, as between processes.

    Args:
        name: Name of the stream.
        pressure: Policy for a full queue.
        readers: Number of initial readers. Iterations stay queued until all have joined.
        series: Metadata shared by all iterations. It may be set later, before the first `put`.
    """

    def __init__(
        self,
        *,
        name: str,
        pressure: Backpressure = ROOMY,
        readers: int = 1,
        series: Series | None = None,
    ) -> None:
        self.name = name
        self.series = series
        self._pressure = pressure
        self._wanted_readers = readers
        self._queues: list[deque[Layout]] = []
        self._backlog: Backlog[Layout | Path] = Backlog(pressure)
        self._last: Layout | None = None  # the previous iteration, without its arrays
        self._spool: Spool | None = None
        self.delivered = 0  # iterations put into the readers' queues
        self._size = 0  # bytes in the newest iteration
        self._missed: list[Missed] = []
        self.ending: StreamState | None = None
        self._stats = dict.fromkeys(("iterations", "bytes", "blocked_s", "dropped"), 0.0)
        self._stats["last_iteration"] = -1.0

    def full(self) -> bool:
        """Return whether the producer must wait before the next `put`."""
        if self._pressure.on_full != "block":
            return self._backlog.full(self._size)
        longest = max(map(len, self._queues), default=0)
        return len(self._backlog) + longest >= self._pressure.queue

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish a copy of one iteration, given as one frame per box.

        Raises:
            StreamError: The stream is closed or full.
            DataError: The frames are inconsistent.
        """
        if self.ending is not None:
            raise StreamError(
                f"stream '{self.name}' is closed; put() cannot be called after close()."
            )
        copies = [replace(f, arrays={n: a.copy() for n, a in f.arrays.items()}) for f in frames]
        layout = self._layout_of(copies)
        self._size = sum(a.nbytes for f in frames for a in f.arrays.values())
        if self.full():
            raise StreamError(
                f"stream '{self.name}': the queue of {self._pressure.queue} is full, and waiting "
                "in the only thread would deadlock. Check full() before put()."
            )
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(layout.iteration)
        self._stats["bytes"] += self._size
        self._queue(copies, layout)
        if not self._queues and not self._wanted_readers:
            self._miss(layout, "lost", NOBODY)

    def _layout_of(self, frames: Sequence[Frame]) -> Layout:
        assert self.series is not None, "put() requires a series"
        layout = build_layout(self.series, frames, "variable_based", last=self._last)
        self._last = replace(layout, variables={})
        return layout

    def _queue(self, frames: Sequence[Frame], layout: Layout) -> None:
        """Queue an iteration according to the policy and record any drop."""
        place, gone = self._backlog.admit(self._size)
        why = f"on_full {self._pressure.on_full}"
        if gone is not None:
            self._miss(self._fetched(gone.item), "dropped", why)
        if place is Destination.NOWHERE:
            self._miss(layout, "dropped", why)
            return
        item: Layout | Path = layout
        if place is Destination.DISK:
            assert self._pressure.spool is not None
            assert self.series is not None
            from workflow.streams.writers.spool import Spool  # imports zarr, so load it lazily

            self._spool = self._spool or Spool(self._pressure.spool, self.series)
            item = self._spool.put(frames)
        self._backlog.add(item, self._size, place)
        self.deliver()

    def deliver(self) -> None:
        """Deliver queued iterations while every reader has room."""
        room = self._pressure.queue if self._pressure.on_full == "block" else 1
        while (
            len(self._queues) >= self._wanted_readers
            and all(len(queue) < room for queue in self._queues)
            and (waiting := self._backlog.take()) is not None
        ):
            layout = self._fetched(waiting.item)
            self.delivered += 1
            for queue in self._queues:
                queue.append(layout)
        if self.ending is not None and not self.waiting():
            self.leave_disk()

    def leave_disk(self) -> None:
        """Delete the spool."""
        if self._spool is not None:
            self._spool.close()
            self._spool = None

    def _fetched(self, item: Layout | Path) -> Layout:
        if not isinstance(item, Path):
            return item
        assert self._spool is not None
        return self._layout_of(self._spool.take())

    def _miss(self, layout: Layout, fate: Literal["dropped", "lost"], why: str) -> None:
        self._stats["dropped"] += fate == "dropped"
        boxes = tuple(range(layout.boxes))
        self._missed.append(Missed(iteration=layout.iteration, boxes=boxes, fate=fate, why=why))

    def missed(self) -> list[Missed]:
        """Return the iterations dropped or lost since the last call."""
        missed = self._missed
        self._missed = []
        return missed

    def stop_waiting(self) -> None:
        """Do nothing: this stream never blocks."""

    def reader(self, name: str | None = None) -> MemoryReader:
        """Add a reader. Initial readers also receive the iterations put before they joined."""
        queue: deque[Layout] = deque()
        self._queues.append(queue)
        self.deliver()
        return MemoryReader(self, queue, name or self.name)

    def leave(self, queue: deque[Layout]) -> None:
        """Remove a reader's queue and stop waiting for it."""
        self._queues = [q for q in self._queues if q is not queue]
        self._wanted_readers = min(self._wanted_readers, len(self._queues))
        if self._queues:
            self.deliver()

    def close(self) -> None:
        """Close the stream. Readers see ENDED after draining the queue."""
        self.ending = self.ending or StreamState.ENDED
        self.deliver()

    def abandon(self) -> None:
        """Abort the stream. Readers see PRODUCER_LOST."""
        self.ending = self.ending or StreamState.PRODUCER_LOST
        for waiting in self._backlog.clear():
            self._miss(self._fetched(waiting.item), "lost", BROKE)
        self.leave_disk()

    def waiting(self) -> bool:
        """Return whether the backlog has undelivered iterations."""
        return len(self._backlog) > 0

    def stats(self) -> Mapping[str, float]:
        """Return iterations, bytes, blocked_s (always 0), dropped and last_iteration.

        Policies other than block add spilled, drained, waiting and high_water.
        """
        queue = {} if self._pressure.on_full == "block" else self._backlog.counters()
        return {**self._stats, **queue}


class MemoryReader:
    """The `StreamReader` of a `MemoryStream`. Its state is never STALLED."""

    def __init__(self, stream: MemoryStream, queue: deque[Layout], name: str) -> None:
        self.name = name
        self._open = LayoutOpener(name)
        self._held: Iteration | None = None
        self._stream = stream
        self._queue = queue
        self._state = StreamState.RUNNING
        self._stats = {"iterations": 0.0, "bytes_read": 0.0, "last_iteration": -1.0}

    def poll(self) -> Iteration | None:
        """Return the next iteration, or None."""
        require_released(self.name, self._held)
        self._stream.deliver()
        if not self._queue:
            ended = None if self._stream.waiting() else self._stream.ending
            self._state = ended or StreamState.RUNNING
            return None
        layout = self._queue.popleft()
        self._held = self._open(layout, self._released, layout.hosts)
        self._stats["position"] = float(self._stream.delivered - len(self._queue))
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(self._held.iteration)
        return self._held

    def _released(self) -> None:
        self._held = None

    def state(self) -> StreamState:
        """Return the state as of the last poll."""
        return self._state

    def close(self) -> None:
        """Leave the stream."""
        if self._held is not None:
            self._held.release()
        self._stream.leave(self._queue)

    def stats(self) -> Mapping[str, float]:
        """Return iterations, bytes_read (always 0), gaps, last_iteration and its position."""
        return {**self._stats, "gaps": self._stream.stats()["dropped"]}
