"""An SST writer with its own queue, which decouples the simulation from its readers.

    put ──copy──▶ backlog (memory, then disk) ──thread──▶ writer process ──SST──▶ readers

ADIOS2's queue can only block or silently drop the newest step. This writer supports every
`Backpressure` policy and reports undelivered iterations through `missed`.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workflow.errors import DataError, StreamBroken, StreamError, StreamTimeout
from workflow.streams.backpressure import BROKE, Backlog, BacklogEntry, Backpressure, Destination
from workflow.streams.ipc import shared_memory
from workflow.streams.ipc.parent_death import PARENT_PID
from workflow.streams.ipc.shared_memory import SharedMemoryBuffer
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import Encoding
from workflow.streams.presence import ReaderRegistry
from workflow.streams.spool import Spool
from workflow.streams.writer_context import WriterContext
from workflow.types import Frame, Missed, Series
from workflow.utils.processes import PYTHON, python_environment

log = logging.getLogger(__name__)

TURN_S = 0.1  # interval between checks of the writer process while blocked
LOOK_S = 0.02  # polling interval while waiting for a reader
DOOR_S = 0.2  # interval between empty steps that admit readers
IN_ENGINE = 3  # maximum iterations in the engine: one being read, one queued, one being put
GONE_S = 5.0  # time allowed for the writer process to exit
ERRORS = {e.__name__: e for e in (DataError, StreamBroken, StreamError)}


@dataclass(frozen=True, kw_only=True)
class _Entry:
    """An iteration queued in shared memory or on disk."""

    iteration: int
    boxes: tuple[int, ...]
    parcel: SharedMemoryBuffer | None
    place: Path | None


class QueuedWriter(WriterContext):
    """A `StreamWriter` that queues iterations for a separate writer process.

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
        self._series, self._encoding, self._pressure = series, encoding, pressure
        self._began = time.monotonic()
        self._backlog: Backlog[_Entry] = Backlog(pressure)
        self._condition = threading.Condition()
        self._free: list[SharedMemoryBuffer] = []
        self._in_flight: _Entry | None = None  # being published by the writer process
        self._error: Exception | None = None
        self._closing = self._closed = self._hurry = False
        self._taken_at_stall: int | None = None  # backlog.taken when max_stall_s expired
        self._missed: list[Missed] = []
        self._writer_stats: Mapping[str, float] = {}  # counters of the writer process
        names = ("iterations", "queued", "dropped", "blocked_s", "no_reader_s")
        self._stats = {**dict.fromkeys(names, 0.0), "last_iteration": -1.0}
        self._spool = Spool(pressure.spool, series) if pressure.spills and pressure.spool else None
        self._line, self._process = _start_writer_process()
        setup = {
            "path": str(path),
            "series": series,
            "encoding": encoding,
            "parameters": {**parameters, "QueueLimit": "1"},
        }
        self._hand_over(setup)
        self._readers = ReaderRegistry(str(path).removesuffix(".sst"))
        self._readers.opened(int(parameters.get("RendezvousReaderCount", "1")))
        self._thread = threading.Thread(target=self._feed, name="pump feeder", daemon=True)
        self._thread.start()

    @property
    def pump_pid(self) -> int:
        return self._process.pid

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
        entry = _Entry(
            iteration=frames[0].iteration,
            boxes=boxes,
            parcel=self._packed(tuple(frames)) if place is Destination.MEMORY else None,
            place=self._spool.put(frames) if place is Destination.DISK and self._spool else None,
        )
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
        left = TURN_S if limit is None else began + limit - time.monotonic()
        if left <= 0:
            self._taken_at_stall = self._backlog.taken
            log.warning("readers stalled for more than %g s: dropping new iterations", limit)
            return False
        self._condition.wait(min(left, TURN_S))
        return True

    def _drop(self, iteration: int, boxes: tuple[int, ...], why: str) -> None:
        self._stats["dropped"] += 1
        self._missed.append(Missed(iteration=iteration, boxes=boxes, fate="dropped", why=why))

    def _packed(self, value: Any) -> SharedMemoryBuffer:
        with self._condition:
            packed = self._free.pop() if self._free else SharedMemoryBuffer()
        packed.pack(value)
        return packed

    def _recycle(self, entry: _Entry) -> None:
        if entry.parcel is not None:
            self._free.append(entry.parcel)

    def _check(self) -> None:
        """Raise the error that broke the stream, if any."""
        if self._error is None and self._process.poll() is not None and not self._closing:
            self._fail(self._writer_exit_error())
        if self._error is not None:
            raise self._error

    # ------------------------------------------------------------ the thread's side

    def _feed(self) -> None:
        """Send queued iterations to the writer process, then the command to close."""
        try:
            while self._wait_for_entry():
                self._seek_reader()
                with self._condition:
                    waiting = self._backlog.take()
                    self._in_flight = waiting.item if waiting else None
                    self._condition.notify_all()
                if waiting is not None:
                    self._publish(waiting)
            shared_memory.send_command(self._line, shared_memory.END)
            self._await_reply()
        except Exception as e:
            with self._condition:
                self._fail(self._writer_exit_error() if isinstance(e, OSError) else e)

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
        began, door_s = time.monotonic(), -DOOR_S
        while not (self._pressure.on_no_reader == "drop" or self._hurry or self._readers.inside()):
            if self._readers.coming() and time.monotonic() - door_s > DOOR_S:
                shared_memory.send_command(self._line, shared_memory.DOOR)
                self._await_reply()
                door_s = time.monotonic()
            time.sleep(LOOK_S)
            if self._error is not None:
                raise self._error
        self._stats["no_reader_s"] += time.monotonic() - began

    def _publish(self, waiting: BacklogEntry[_Entry]) -> None:
        entry = waiting.item
        packed = entry.parcel
        if packed is None:
            assert self._spool is not None
            assert entry.place is not None
            packed = self._packed(self._spool.take())
        packed.send(self._line)
        self._await_reply()
        with self._condition:
            self._free.append(packed)
            self._in_flight = None
            self._stats["last_iteration"] = float(entry.iteration)

    def _hand_over(self, value: Any) -> None:
        packed = self._packed(value)
        packed.send(self._line)
        self._await_reply()
        self._free.append(packed)

    def _await_reply(self) -> None:
        """Wait for the writer process's reply, which signals that it is ready for more."""
        words = self._line.recv(1 << 16)
        if not words:
            raise self._writer_exit_error()
        facts = json.loads(words)
        if "failed" in facts:
            raise ERRORS.get(facts["failed"], StreamError)(facts["words"])
        with self._condition:
            self._writer_stats = facts["stats"]
            self._missed += [
                Missed(**{**missed, "boxes": tuple(missed["boxes"])})
                for missed in facts.get("missed", ())
            ]

    def _writer_exit_error(self) -> StreamBroken:
        try:
            code: int | None = self._process.wait(GONE_S)
        except subprocess.TimeoutExpired:
            code = None
        how = f"killed by signal {-code}" if code and code < 0 else f"exit code {code}"
        return StreamBroken(
            f"the stream's writer process (pid {self._process.pid}) has exited: {how}. Its "
            "readers see a lost producer; restart the producer."
        )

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
        self._hurry = True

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
        since, taken = time.monotonic(), self._backlog.taken
        while self._thread.is_alive():
            self._thread.join(TURN_S)
            if taken != self._backlog.taken:
                since, taken = time.monotonic(), self._backlog.taken
            limit = self._pressure.max_end_stall_s
            unseen = 1 if len(self._backlog) else IN_ENGINE
            if limit is not None and time.monotonic() - since > unseen * limit:
                self._give_up(limit)
        self._leave()
        if self._error is not None:
            raise self._error

    def _give_up(self, limit: float) -> None:
        left = len(self._backlog)
        self.abandon(
            StreamTimeout(
                f"readers stalled for more than {limit:g} s (max_end_stall_s) at the end of the "
                f"stream, with {left} iterations waiting. These are lost, as are any unread "
                "iterations in the engine."
            )
        )

    def abandon(self, error: Exception | None = None) -> None:
        """Abort the stream and count queued iterations as lost. Readers see PRODUCER_LOST."""
        if self._closed:
            return
        with self._condition:
            self._fail(error or StreamError("the stream was abandoned."))
        self._process.kill()
        self._thread.join()
        self._leave()

    def _leave(self) -> None:
        self._closed = True
        if self._error is not None:
            self._process.kill()
        self._process.wait()
        self._line.close()
        for packed in self._free:
            packed.close()
        self._free = []
        if self._spool is not None:
            self._spool.close()

    def missed(self) -> list[Missed]:
        """Return the iterations dropped or lost since the last call."""
        with self._condition:
            told, self._missed = self._missed, []
        return told

    def stats(self) -> Mapping[str, float]:
        """Return the writer's counters.

        The keys are iterations (put), queued, dropped, spilled, drained (dequeued), waiting,
        high_water (peak queue length), bytes (published), blocked_s (in put), no_reader_s,
        pump_blocked_s (in the writer process), rendezvous_s, last_iteration (published) and wall_s.
        """
        with self._condition:
            return {
                **self._stats,
                **self._backlog.counters(),
                "bytes": self._writer_stats.get("bytes", 0.0),
                "pump_blocked_s": self._writer_stats.get("blocked_s", 0.0),
                "rendezvous_s": self._writer_stats.get("rendezvous_s", 0.0),
                "wall_s": time.monotonic() - self._began,
            }


def _start_writer_process() -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Start the writer process and return its socket and handle."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with there:
        process = subprocess.Popen(
            [*PYTHON, "-m", "workflow.streams.writer_main", str(there.fileno())],
            stdin=subprocess.DEVNULL,
            pass_fds=[there.fileno()],
            env=python_environment() | {PARENT_PID: str(os.getpid())},
        )
    return here, process
