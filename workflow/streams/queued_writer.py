"""A stream whose queue is ours: the simulation puts and goes on, a pump publishes.

    put ──copy──▶ backlog (memory, then disk) ──thread──▶ pump (a process) ──SST──▶ readers

ADIOS2's own queue can only block, or drop the newest untold. Here every choice of
`backpressure.Backpressure` holds, and whatever no reader will get is told by `missed`.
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

TURN_S = 0.1  # between two looks after the pump while something is waited for
LOOK_S = 0.02  # between two looks for a reader
DOOR_S = 0.2  # between two steps that only let readers in
IN_ENGINE = 3  # iterations at most: one that is read, one that waits, one that is being put
GONE_S = 5.0  # for a pump that has said goodbye to be gone
ERRORS = {e.__name__: e for e in (DataError, StreamBroken, StreamError)}


@dataclass(frozen=True, kw_only=True)
class _Entry:
    """An iteration that waits: in a parcel, or on disk."""

    iteration: int
    boxes: tuple[int, ...]
    parcel: SharedMemoryBuffer | None
    place: Path | None


class QueuedWriter(WriterContext):
    """Puts whole iterations without waiting for readers, if that is the choice; see `StreamWriter`.

    Opening waits until `RendezvousReaderCount` readers have come. A producer that failed calls
    `abandon`, or just ends: the pump dies with it, and only `close` says goodbye.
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
        self._turn = threading.Condition()
        self._free: list[SharedMemoryBuffer] = []
        self._in_hand: _Entry | None = None  # with the pump
        self._error: Exception | None = None
        self._closing = self._closed = self._hurry = False
        self._stood_still: int | None = None  # iterations taken when readers were given up
        self._missed: list[Missed] = []
        self._told: Mapping[str, float] = {}  # by the pump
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
        self._audience = ReaderRegistry(str(path).removesuffix(".sst"))
        self._audience.opened(int(parameters.get("RendezvousReaderCount", "1")))
        self._thread = threading.Thread(target=self._feed, name="pump feeder", daemon=True)
        self._thread.start()

    @property
    def pump_pid(self) -> int:
        return self._process.pid

    # ------------------------------------------------------------ the simulation's side

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish one iteration, copied, or count it as dropped; waits only if that is the choice.

        Raises StreamBroken when the pump is gone, and what went wrong with an earlier iteration.
        """
        if self._closed or self._closing:
            raise StreamError("the stream is closed; put is possible until close().")
        build_layout(self._series, frames, self._encoding)  # refuses here what cannot be published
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
        with self._turn:
            if self._error is not None:  # it broke meanwhile, and what waited was told as lost
                self._recycle(entry)
                raise self._error
            self._backlog.add(entry, size, place)
            self._stats["iterations"] += 1
            self._stats["queued"] += 1
            self._turn.notify_all()

    def _find_place(self, size: int, iteration: int, boxes: tuple[int, ...]) -> Destination:
        """Where it goes; waits for room if that is the choice, and makes room if that is."""
        began = time.monotonic()
        on_full = self._pressure.on_full
        with self._turn:
            while True:
                self._check()
                may_spill = self._pressure.on_no_reader == "spill" and not self._audience.inside()
                place, gone = self._backlog.admit(size, may_spill=may_spill)
                if place is not Destination.FULL or not self._rest(began):
                    break
            self._stats["blocked_s"] += time.monotonic() - began
            if gone is not None:
                self._drop(gone.item.iteration, gone.item.boxes, f"on_full {on_full}")
                self._recycle(gone.item)
            if place is Destination.NOWHERE:
                self._drop(iteration, boxes, f"on_full {on_full}")
            if place is Destination.FULL:
                limit = self._pressure.max_stall_s
                why = f"on_full {on_full}, and readers stood still for more than {limit:g} s"
                self._drop(iteration, boxes, why)
                place = Destination.NOWHERE
        return place

    def _rest(self, began: float) -> bool:
        """Wait a little for room; False when that has lasted too long, and until readers go on."""
        limit = self._pressure.max_stall_s
        if limit is not None and self._stood_still == self._backlog.taken:
            return False
        left = TURN_S if limit is None else began + limit - time.monotonic()
        if left <= 0:
            self._stood_still = self._backlog.taken
            log.warning("readers stand still for more than %g s: new iterations drop", limit)
            return False
        self._turn.wait(min(left, TURN_S))
        return True

    def _drop(self, iteration: int, boxes: tuple[int, ...], why: str) -> None:
        self._stats["dropped"] += 1
        self._missed.append(Missed(iteration=iteration, boxes=boxes, fate="dropped", why=why))

    def _packed(self, value: Any) -> SharedMemoryBuffer:
        with self._turn:
            packed = self._free.pop() if self._free else SharedMemoryBuffer()
        packed.pack(value)
        return packed

    def _recycle(self, entry: _Entry) -> None:
        if entry.parcel is not None:
            self._free.append(entry.parcel)

    def _check(self) -> None:
        """Raise what broke the stream."""
        if self._error is None and self._process.poll() is not None and not self._closing:
            self._fail(self._pump_gone())
        if self._error is not None:
            raise self._error

    # ------------------------------------------------------------ the thread's side

    def _feed(self) -> None:
        """Give the pump one iteration after the other; at the end, the order to say goodbye."""
        try:
            while self._wait_for_something():
                self._seek_reader()
                with self._turn:
                    waiting = self._backlog.take()
                    self._in_hand = waiting.item if waiting else None
                    self._turn.notify_all()
                if waiting is not None:
                    self._publish(waiting)
            shared_memory.send_command(self._line, shared_memory.END)
            self._hear()
        except Exception as e:
            with self._turn:
                self._fail(self._pump_gone() if isinstance(e, OSError) else e)

    def _wait_for_something(self) -> bool:
        """True when something waits, False when nothing will any more."""
        with self._turn:
            while not (len(self._backlog) or self._closing or self._error):
                self._turn.wait()
            if self._error is not None:
                raise self._error
            return len(self._backlog) > 0

    def _seek_reader(self) -> None:
        """Unless the choice is to publish to nobody, wait for a reader, and let in who comes."""
        began, door_s = time.monotonic(), -DOOR_S
        while not (self._pressure.on_no_reader == "drop" or self._hurry or self._audience.inside()):
            if self._audience.coming() and time.monotonic() - door_s > DOOR_S:
                shared_memory.send_command(self._line, shared_memory.DOOR)
                self._hear()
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
        self._hear()
        with self._turn:
            self._free.append(packed)
            self._in_hand = None
            self._stats["last_iteration"] = float(entry.iteration)

    def _hand_over(self, value: Any) -> None:
        packed = self._packed(value)
        packed.send(self._line)
        self._hear()
        self._free.append(packed)

    def _hear(self) -> None:
        """The pump's answer, which it gives when it is ready for more."""
        words = self._line.recv(1 << 16)
        if not words:
            raise self._pump_gone()
        facts = json.loads(words)
        if "failed" in facts:
            raise ERRORS.get(facts["failed"], StreamError)(facts["words"])
        with self._turn:
            self._told = facts["stats"]
            self._missed += [
                Missed(**{**missed, "boxes": tuple(missed["boxes"])})
                for missed in facts.get("missed", ())
            ]

    def _pump_gone(self) -> StreamBroken:
        try:
            code: int | None = self._process.wait(GONE_S)
        except subprocess.TimeoutExpired:
            code = None
        how = f"killed by signal {-code}" if code and code < 0 else f"exit code {code}"
        return StreamBroken(
            f"the process that writes the stream (pump, {self._process.pid}) is gone: {how}. Its "
            "readers see a lost producer; start the producer again."
        )

    def _fail(self, error: Exception) -> None:
        """From now on nothing goes; what waits is lost."""
        if self._error is None:
            self._error = error
            for entry in [self._in_hand, *(waiting.item for waiting in self._backlog.clear())]:
                if entry is not None:
                    self._missed.append(
                        Missed(iteration=entry.iteration, boxes=entry.boxes, fate="lost", why=BROKE)
                    )
        self._turn.notify_all()

    # ------------------------------------------------------------ the end

    def stop_waiting(self) -> None:
        """Nobody is waited for any more: what is put while nobody reads is lost, and counted."""
        self._hurry = True

    def close(self) -> None:
        """Publish what waits, then say goodbye: readers see ENDED when they have taken it all.

        With `max_end_stall_s`, StreamTimeout when readers take nothing for so long. Nobody sees
        them take the last ones, which the engine has: those may take so long each.
        """
        if self._closed:
            return
        with self._turn:
            self._closing = True
            self._turn.notify_all()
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
                f"readers took nothing for more than {limit:g} s (max_end_stall_s) at the end of "
                f"the stream, with {left} iterations waiting; they are lost, and so is what no "
                "reader had taken from the engine."
            )
        )

    def abandon(self, error: Exception | None = None) -> None:
        """Leave without a goodbye: readers then see PRODUCER_LOST; what waits is counted lost."""
        if self._closed:
            return
        with self._turn:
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
        """Iterations that no reader gets, each told once."""
        with self._turn:
            told, self._missed = self._missed, []
        return told

    def stats(self) -> Mapping[str, float]:
        """iterations (put), queued, dropped, spilled, drained (taken from the queue), waiting,
        high_water (most that waited), bytes (published), blocked_s (in put), no_reader_s,
        pump_blocked_s, rendezvous_s, last_iteration (published), wall_s."""
        with self._turn:
            return {
                **self._stats,
                **self._backlog.counters(),
                "bytes": self._told.get("bytes", 0.0),
                "pump_blocked_s": self._told.get("blocked_s", 0.0),
                "rendezvous_s": self._told.get("rendezvous_s", 0.0),
                "wall_s": time.monotonic() - self._began,
            }


def _start_writer_process() -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """The pump's process and our end of the line to it."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with there:
        process = subprocess.Popen(
            [*PYTHON, "-m", "workflow.streams.writer_main", str(there.fileno())],
            stdin=subprocess.DEVNULL,
            pass_fds=[there.fileno()],
            env=python_environment() | {PARENT_PID: str(os.getpid())},
        )
    return here, process
