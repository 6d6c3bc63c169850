"""An SST writer with its own queue, which decouples the simulation from its readers.

    put ──copy──▶ backlog (memory, then disk) ──thread──▶ ProxyWriter ──SST──▶ readers

ADIOS2's queue can only block or silently drop the newest step. This writer supports every
`Backpressure` policy and reports undelivered iterations through `missed`.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from workflow.data.types import Frame, Missed, Series
from workflow.errors import StreamBroken, StreamError, StreamTimeout
from workflow.streams.backpressure import BROKE, Backlog, Backpressure, Destination
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import Encoding
from workflow.streams.sst.presence import ReaderRegistry
from workflow.streams.writers.context import WriterContext
from workflow.streams.writers.proxy import ProxyWriter, WriterSetup
from workflow.streams.writers.spool import Spool
from workflow.system.process.channel import SharedMemoryBuffer

log = logging.getLogger(__name__)

CHECK_S = 0.1  # interval between checks of the writer process while blocked
IN_ENGINE = 3  # maximum iterations in the engine: one being read, one queued, one being put


@dataclass(frozen=True, kw_only=True)
class _Entry:
    """An iteration queued in shared memory or on disk."""

    iteration: int
    boxes: tuple[int, ...]
    buffer: SharedMemoryBuffer | None  # None: it is in the spool


class QueuedWriter(WriterContext):
    """A `StreamWriter` that queues iterations in front of a `ProxyWriter`.

    Opening blocks until `RendezvousReaderCount` readers connect. Only `close` ends the stream
    cleanly. A failed producer calls `abandon` or just exits, which kills the writer process. See
    `open_writer` for the arguments.
    """

    def __init__(
        self,
        path: Path | str,
        series: Series,
        *,
        parameters: Mapping[str, str],
        encoding: Encoding,
        pressure: Backpressure,
    ) -> None:
        self._series = series
        self._encoding = encoding
        self._pressure = pressure
        self._began = time.monotonic()
        self._backlog: Backlog[_Entry] = Backlog(pressure)
        self._condition = threading.Condition()  # guards the backlog, `_missed` and `_error`
        self._in_flight: _Entry | None = None  # being published by the writer process
        self._error: Exception | None = None
        self._closing = False
        self._closed = False
        self._waits_for_reader = pressure.on_no_reader != "drop"
        self._taken_at_stall: int | None = None  # backlog.taken when max_stall_s expired
        self._missed: list[Missed] = []
        names = ("iterations", "queued", "dropped", "blocked_s", "no_reader_s")
        self._stats = {**dict.fromkeys(names, 0.0), "last_iteration": -1.0}
        self._spool = Spool(pressure.spool, series) if pressure.spills and pressure.spool else None
        self._writer = ProxyWriter(
            WriterSetup(
                engine="SST",
                path=path,
                series=series,
                encoding=encoding,
                parameters={**parameters, "QueueLimit": "1"},
            )
        )
        self._readers = ReaderRegistry(str(path).removesuffix(".sst"))
        self._readers.opened(int(parameters.get("RendezvousReaderCount", "1")))
        self._thread = threading.Thread(target=self._feed, name="stream backlog", daemon=True)
        self._thread.start()

    # ------------------------------------------------------------ the simulation's side

    def put(self, frames: Sequence[Frame]) -> None:
        """Queue a copy of one iteration, blocking or dropping according to the policy.

        Errors from publishing earlier iterations are also raised here.

        Raises:
            DataError: The frames are inconsistent.
            StreamBroken: The writer process has exited.
            StreamError: The stream is closed, or the spool cannot be written.
        """
        if self._closed or self._closing:
            raise StreamError("the stream is closed; put() cannot be called after close().")
        build_layout(self._series, frames, self._encoding)  # validate before queueing
        size = sum(a.nbytes for f in frames for a in f.arrays.values() if any(a.strides))
        boxes = tuple(frame.box.index for frame in frames)
        place = self._find_place(size, frames[0].iteration, boxes)
        if place is Destination.NOWHERE:
            self._stats["iterations"] += 1
            return
        buffer = None
        if place is Destination.DISK:
            assert self._spool is not None
            self._spool.put(frames)
        else:
            buffer = self._writer.prepare(tuple(frames))
        entry = _Entry(iteration=frames[0].iteration, boxes=boxes, buffer=buffer)
        with self._condition:
            if self._error is not None:  # failed meanwhile; the backlog is already counted lost
                self._recycle(entry)
                raise self._error
            self._backlog.add(entry, size, place)
            self._stats["iterations"] += 1
            self._stats["queued"] += 1
            self._condition.notify_all()

    def _find_place(self, size: int, iteration: int, boxes: tuple[int, ...]) -> Destination:
        """Choose an iteration's destination, blocking or evicting according to the policy."""
        began = time.monotonic()
        on_full = self._pressure.on_full
        with self._condition:
            while True:
                self._check()
                may_spill = self._pressure.on_no_reader == "spill" and not self._readers.inside()
                place, gone = self._backlog.admit(size, may_spill=may_spill)
                if place is not Destination.FULL or not self._wait_for_space(began):
                    break
            self._stats["blocked_s"] += time.monotonic() - began
            if gone is not None:
                self._drop(gone.item.iteration, gone.item.boxes, f"on_full {on_full}")
                self._recycle(gone.item)
            if place is Destination.NOWHERE:
                self._drop(iteration, boxes, f"on_full {on_full}")
            if place is Destination.FULL:
                limit = self._pressure.max_stall_s
                why = f"on_full {on_full}, and readers stalled for more than {limit:g} s"
                self._drop(iteration, boxes, why)
                place = Destination.NOWHERE
        return place

    def _wait_for_space(self, began: float) -> bool:
        """Wait briefly for space. Return False after `max_stall_s`, until readers resume."""
        limit = self._pressure.max_stall_s
        if limit is not None and self._taken_at_stall == self._backlog.taken:
            return False
        left = CHECK_S if limit is None else began + limit - time.monotonic()
        if left <= 0:
            self._taken_at_stall = self._backlog.taken
            log.warning("readers stalled for more than %g s: dropping new outputs", limit)
            return False
        self._condition.wait(min(left, CHECK_S))
        return True

    def _drop(self, iteration: int, boxes: tuple[int, ...], why: str) -> None:
        self._stats["dropped"] += 1
        self._missed.append(Missed(iteration=iteration, boxes=boxes, fate="dropped", why=why))

    def _recycle(self, entry: _Entry) -> None:
        if entry.buffer is not None:
            self._writer.withdraw(entry.buffer)

    def _check(self) -> None:
        """Raise the error that broke the stream, if any."""
        if self._error is None and not self._closing:
            try:
                self._writer.check()
            except StreamBroken as e:
                self._fail(e)
        if self._error is not None:
            raise self._error

    # ------------------------------------------------------------ the thread's side

    def _feed(self) -> None:
        """Send queued iterations to the writer process, then close it."""
        try:
            while self._wait_for_entry():
                self._seek_reader()
                with self._condition:
                    waiting = self._backlog.take()
                    self._in_flight = waiting.item if waiting else None
                    self._condition.notify_all()
                if waiting is not None:
                    self._publish(waiting.item)
            self._writer.close()
        except Exception as e:
            with self._condition:
                self._fail(e)
            self._writer.kill()  # readers need not wait until the simulation notices

    def _wait_for_entry(self) -> bool:
        """Wait for a queued iteration. Return False once the stream is closing and drained."""
        with self._condition:
            while not (len(self._backlog) or self._closing or self._error):
                self._condition.wait()
            if self._error is not None:
                raise self._error
            return len(self._backlog) > 0

    def _seek_reader(self) -> None:
        """Wait for a reader, admitting any that arrive, unless `on_no_reader` is "drop"."""
        self._stats["no_reader_s"] += self._readers.await_reader(
            self._writer.admit_readers, waits=lambda: self._waits_for_reader and self._error is None
        )
        if self._error is not None:
            raise self._error

    def _publish(self, entry: _Entry) -> None:
        buffer = entry.buffer
        if buffer is None:
            assert self._spool is not None
            buffer = self._writer.prepare(self._spool.take())
        self._writer.put_prepared(buffer)
        with self._condition:
            self._missed += self._writer.missed()
            self._in_flight = None
            self._stats["last_iteration"] = float(entry.iteration)

    def _fail(self, error: Exception) -> None:
        """Record the first error and count all queued iterations as lost."""
        if self._error is None:
            self._error = error
            for entry in [self._in_flight, *(waiting.item for waiting in self._backlog.clear())]:
                if entry is not None:
                    self._missed.append(
                        Missed(iteration=entry.iteration, boxes=entry.boxes, fate="lost", why=BROKE)
                    )
        self._condition.notify_all()

    # ------------------------------------------------------------ shutdown

    def stop_waiting(self) -> None:
        """Stop waiting for readers. Iterations written without one are counted as lost."""
        self._waits_for_reader = False

    def close(self) -> None:
        """Publish the queued iterations and close. Readers see ENDED after reading them.

        Raises:
            StreamTimeout: Readers stalled for `max_end_stall_s`. Progress inside the engine is not
                observable, so each of the last `IN_ENGINE` iterations is allowed that long.
        """
        if self._closed:
            return
        with self._condition:
            self._closing = True
            self._condition.notify_all()
        progress_at = time.monotonic()
        taken = self._backlog.taken
        while self._thread.is_alive():
            self._thread.join(CHECK_S)
            if taken != self._backlog.taken:
                progress_at = time.monotonic()
                taken = self._backlog.taken
            limit = self._pressure.max_end_stall_s
            unseen = 1 if len(self._backlog) else IN_ENGINE
            if limit is not None and time.monotonic() - progress_at > unseen * limit:
                self._give_up(limit)
        self._leave()
        if self._error is not None:
            raise self._error

    def _give_up(self, limit: float) -> None:
        left = len(self._backlog)
        self.abandon(
            StreamTimeout(
                f"readers stalled for more than {limit:g} s (max_end_stall_s) at the end of the "
                f"stream, with {left} outputs waiting. These are lost, as are any unread "
                "outputs in the engine."
            )
        )

    def abandon(self, error: Exception | None = None) -> None:
        """Abort the stream and count queued iterations as lost. Readers see PRODUCER_LOST."""
        if self._closed:
            return
        with self._condition:
            self._fail(error or StreamError("the stream was abandoned."))
        self._writer.kill()
        self._thread.join()
        self._leave()

    def _leave(self) -> None:
        self._closed = True
        self._writer.abandon()  # frees the shared memory; a closed stream stays closed
        if self._spool is not None:
            self._spool.close()

    def missed(self) -> list[Missed]:
        """Return the iterations dropped or lost since the last call."""
        with self._condition:
            missed = self._missed
            self._missed = []
        return missed

    def stats(self) -> Mapping[str, float]:
        """Return the writer's counters.

        The keys are iterations (put), queued, dropped, spilled, drained (dequeued), waiting,
        high_water (peak queue length), bytes (published), blocked_s (in put), no_reader_s,
        pump_blocked_s (in the writer process), rendezvous_s, last_iteration (published) and wall_s.
        """
        writer = self._writer.stats()
        with self._condition:
            return {
                **self._stats,
                **self._backlog.counters(),
                "bytes": writer.get("bytes", 0.0),
                "pump_blocked_s": writer.get("blocked_s", 0.0),
                "rendezvous_s": writer.get("rendezvous_s", 0.0),
                "wall_s": time.monotonic() - self._began,
            }
