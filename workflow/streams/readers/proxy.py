"""Read an SST stream through a helper process.

A writer admits readers at the end of a step. With ADIOS2 2.12.1, a reader that dies while waiting
for admission makes the writer's next step segfault. Actors can be killed at any time, so a detached
helper waits on their behalf. If its owner dies first, it waits for admission and then exits. After
admission it dies with its owner.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from workflow.data.arrays.ranges import Draw
from workflow.data.types import Box, Dropped, Frame, StreamState
from workflow.errors import (
    BillowError,
    NodeLost,
    OtherGeneration,
    StreamBroken,
    StreamError,
    StreamTimeout,
)
from workflow.streams.openpmd.iteration import Iteration, MainOutput
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import UNFORWARDED
from workflow.streams.readers.held import require_released
from workflow.streams.readers.proxy_service import (
    IterationHeader,
    ReaderReport,
    ReaderService,
    ReaderSetup,
)
from workflow.streams.readers.unpacking import Unpacker
from workflow.streams.sst.contact import (
    GRACE_S,
    explain_hang,
    writer_note_path,
)
from workflow.streams.sst.generations import Generation
from workflow.streams.sst.presence import WriterState
from workflow.streams.status import OVER
from workflow.system.process.helper import HelperLost, HelperProcess

log = logging.getLogger(__name__)

AdmissionWait = Literal["timed", "unlimited", "polled"]

CHECK_S = 0.2  # interval between writer liveness checks while waiting for data
HUNG_S = 2.0  # time to wait for data after the writer has exited


class ProxyReader:
    """A `StreamReader` whose process can be killed at any time without harming the writer.

    While no iteration is held, the helper is already waiting for the next one, so `poll` only has
    to look for its reply. See `open_reader` for the arguments.

    Attributes:
        receiver_pid: The id of the helper process.

    Raises:
        StreamTimeout: No writer appeared within `deadline_s`, or a timed admission took longer.
            The helper process then keeps waiting, and exits once it is admitted.
    """

    written_s = math.nan  # only archives know when an iteration was recorded

    def __init__(self, setup: ReaderSetup, *, silence_s: float, admission: AdmissionWait) -> None:
        self.name = setup.name
        self._silence_s = silence_s
        self._state = StreamState.RUNNING
        self._closed = False
        self._broken = ""  # why no more data can be read, once the producer has died
        self._held: ProxyArrival | None = None
        self._bursts = Unpacker(setup.name, setup.status_file.wanted)
        self._stats: Mapping[str, float] = {}
        self._setup = setup
        self._generation = Generation()
        self._start_helper()
        self._admission = admission
        while admission != "polled" and not self.is_admitted(CHECK_S):
            pass

    def _start_helper(self) -> None:
        environment = self._generation.environment()
        try:
            self._helper = HelperProcess(ReaderService, detached=True, environment=environment)
        except HelperLost as e:
            raise NodeLost(f"{self.name}: the stream's reader process has exited") from e
        self.receiver_pid = self._helper.pid
        deadline_s = self._setup.deadline_s
        self._overdue_at = (
            math.inf if deadline_s is None else time.monotonic() + deadline_s + GRACE_S
        )
        self._is_joining = True
        self._helper.submit(ReaderService.open, self._setup)

    def is_admitted(self, within_s: float) -> bool:
        """Wait for the writer to admit this reader. Raises the errors of opening the stream."""
        if not self._is_joining:
            return True
        try:
            if not self._helper.wait(within_s):
                self._check_long_wait()
                return False
            self._is_joining = False
            self._writer = writer_note_path(self._setup.path, self._setup.contact)
            self._is_writer_gone = self._writer.watch()
            self._receive()
        except OtherGeneration:
            self._helper.close()
            if not self._generation.switch():
                self.close()
                raise
            self._start_helper()
            return False
        except BaseException:
            self.close()
            raise
        self._request_next()
        return True

    def _check_long_wait(self) -> None:
        if time.monotonic() < self._overdue_at:
            return
        self._overdue_at = math.inf
        why = explain_hang(self._setup.deadline_s or 0.0)
        text = f"stream '{self.name}' ({self._setup.path}): {why}"
        if self._admission == "timed":
            raise StreamTimeout(text)
        log.warning("Still waiting for %s", text)

    def poll(self) -> ProxyArrival | Iteration | None:
        """Return the next iteration, or None.

        Raises:
            DataError: A step is not openPMD. Polling can continue.
            NodeLost: The helper process has exited, although the writer lives.
        """
        return self._bursts.poll(self._poll_packed, lambda: self._stats)

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable when an empty `poll` is worth repeating."""
        return None if self._closed or self._state in OVER else self._helper.fileno()

    def _poll_packed(self) -> ProxyArrival | None:
        require_released(self.name, self._held)
        if self._closed or self._state in OVER or not self.is_admitted(0.0):
            return None
        if not self._helper.wait(0.0):
            if time.monotonic() - self._requested_at > self._silence_s:
                self._state = StreamState.STALLED
            return None
        try:
            header: IterationHeader | StreamState = self._receive()
        except StreamBroken:
            return None  # `state` reports it
        except BillowError as e:
            if not isinstance(e, NodeLost):
                self._request_next()
            raise
        if isinstance(header, StreamState):
            self._state = header
            return None
        UNFORWARDED.extend(header.warnings)
        self._state = StreamState.RUNNING
        self._held = ProxyArrival(**vars(header), reader=self)
        return self._held

    def call[*Arguments, T](
        self, method: Callable[[ReaderService, *Arguments], ReaderReport[T]], *arguments: *Arguments
    ) -> T:
        """Run a method on the held iteration in the helper process.

        Raises:
            StreamBroken: The writer died, and the engine reported that, hung or crashed.
            NodeLost: The helper process has exited for another reason.
        """
        if self._broken:
            raise StreamBroken(self._broken)
        if self._closed:
            raise self._exit_error()
        self._helper.submit(method, *arguments)
        self._wait_for_transfer()
        result: T = self._receive()
        return result

    def released(self) -> None:
        """Release the held iteration in the helper process."""
        self._held = None
        if not self._closed:
            self._request_next()

    def _request_next(self) -> None:
        self._requested_at = time.monotonic()
        self._helper.submit(ReaderService.advance)

    def _wait_for_transfer(self) -> None:
        """Wait for the helper's reply, unless the engine hangs because the writer died."""
        gone_since = math.inf
        while not self._helper.wait(CHECK_S):
            now = time.monotonic()
            gone_since = min(gone_since, now) if self._is_writer_gone() else math.inf
            if now - gone_since > HUNG_S:
                raise self._break_off(
                    "its producer died during a transfer, while closing the stream"
                )

    def _receive(self) -> Any:
        """Return the value in the helper's reply. Raises the same errors as `call`."""
        try:
            report: ReaderReport[Any] = self._helper.result()
        except HelperLost:
            raise self._exit_error() from None
        except StreamBroken as e:
            self._break_off(str(e))
            raise
        self._stats = report.stats
        return report.value

    def _break_off(self, reason: str) -> StreamBroken:
        """Leave a stream whose producer died. Every later read fails with the same error."""
        self._broken = reason
        self._state = StreamState.PRODUCER_LOST
        self.close()
        return StreamBroken(reason)

    def _exit_error(self) -> BillowError:
        """Return the error for a helper process that has exited."""
        if self._is_writer_gone() and self._writer.life() is not WriterState.CLOSED:
            return self._break_off("its producer died, and the reader process exited")
        return NodeLost(f"{self.name}: the stream's reader process has exited")

    def state(self) -> StreamState:
        """Return the state as of the last poll."""
        return self._state

    def stats(self) -> Mapping[str, float]:
        """Return the counters last reported by the helper; see `AdiosReader.stats`."""
        return self._bursts.stats(self._stats)

    def close(self) -> None:
        """Leave the stream."""
        self._closed = True
        self._bursts.close()
        self._setup.status_file.remove()
        self._helper.close()


@dataclass(kw_only=True)
class ProxyArrival(IterationHeader):
    """An `Arrival` whose data are held by the helper process of `reader`, until its release."""

    reader: ProxyReader | None

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        """See `Iteration.read`. The frames' arrays are views of shared memory."""
        return self._holder().call(ReaderService.read, boxes, records, draw)

    def read_joined(
        self,
        main: MainOutput,
        boxes: Sequence[Box],
        records: Sequence[str],
        draw: Draw | None = None,
    ) -> list[Frame | Dropped]:
        """See `Iteration.read_joined`."""
        return self._holder().call(ReaderService.read_joined, main, boxes, records, draw)

    def copy(self, records: Collection[str] | None = None) -> Layout:
        """See `Iteration.copy`."""
        return self._holder().call(ReaderService.copy, records)

    def release(self) -> None:
        """Release the iteration. Idempotent."""
        reader, self.reader = self.reader, None
        if reader is not None:
            reader.released()

    def _holder(self) -> ProxyReader:
        if self.reader is None:
            raise StreamError(f"iteration {self.iteration} is released; read before release().")
        return self.reader
