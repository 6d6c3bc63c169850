"""Write a stream or file through a helper process.

ADIOS2 holds the interpreter lock while it waits for a reader or for space in its queue. That stops
the other threads and the signal handlers of its process. If the run that should read the stream is
one of those threads, the wait never ends.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from workflow.data.arrays import scratch
from workflow.data.types import Array, Frame, Missed, Series
from workflow.errors import BillowError, StreamBroken
from workflow.streams.openpmd.schema import Encoding
from workflow.system.process.channel import SharedMemoryBuffer
from workflow.system.process.helper import HelperLost, HelperProcess
from workflow.system.process.service import Service

if TYPE_CHECKING:
    from workflow.streams.writers.adios import AdiosWriter

CHECK_S = 0.05  # interval between the calls of `while_waiting`


@dataclass(frozen=True, kw_only=True)
class WriterSetup:
    """The arguments of an `AdiosWriter`, and the constant text `attributes` of its output.

    `kept_bytes` is for a `BurstWriter`.
    """

    engine: str
    path: Path | str
    parameters: Mapping[str, str]
    series: Series | None = None
    encoding: Encoding = "variable_based"
    waits_for_reader: bool = False
    kept_bytes: int = 0
    attributes: Mapping[str, str] = field(default_factory=dict)

    def open(self) -> AdiosWriter:
        """Open the writer in this process, which loads ADIOS2."""
        from workflow.streams.writers.adios import AdiosWriter

        writer = AdiosWriter(
            self.engine,
            self.path,
            self.series,
            parameters=self.parameters,
            encoding=self.encoding,
            waits_for_reader=self.waits_for_reader,
        )
        writer.define_attributes(self.attributes)
        return writer


@dataclass(frozen=True)
class WriterReport:
    """The writer's counters after some `calls`, and the iterations that it lost in those."""

    stats: Mapping[str, float]
    missed: Sequence[Missed]
    calls: int = 1


class WriterService(Service):
    """The `AdiosWriter` in the helper process."""

    def open(self, setup: WriterSetup) -> WriterReport:
        self._writer = setup.open()
        return self._report()

    def put(self, frames: Sequence[Frame]) -> WriterReport:
        self._writer.put(frames)
        return self._report()

    def put_arrays(
        self, arrays: Mapping[str, Array], on_disk: Mapping[str, scratch.Reference]
    ) -> WriterReport:
        self._writer.put_arrays({**arrays, **{name: one.open() for name, one in on_disk.items()}})
        return self._report()

    def admit_readers(self) -> WriterReport:
        self._writer.admit_readers()
        return self._report()

    def close(self) -> WriterReport:
        self._writer.close()
        return self._report()

    def break_off(self) -> WriterReport:
        self._writer.break_off()
        return self._report()

    def _report(self) -> WriterReport:
        return WriterReport(self._writer.stats(), self._writer.missed())


class ProxyWriter:
    """An `AdiosWriter` in a helper process. Its calls block only the calling thread.

    The methods raise what those of `AdiosWriter` raise, and StreamBroken if the helper has exited.
    The helper exits with this process, and when this object is closed or garbage-collected.

    Args:
        setup: What to open.
        pipelined: Return as soon as a call is sent, including the one that opens the writer. The
            next call first waits for it, and raises its error.
        while_waiting: Called every `CHECK_S` while the helper is busy. It may raise an exception
            to end the wait.

    Attributes:
        is_open: Whether the helper has reported that the file or stream is open.
    """

    def __init__(
        self,
        setup: WriterSetup,
        *,
        pipelined: bool = False,
        while_waiting: Callable[[], None] | None = None,
    ) -> None:
        self._path = setup.path
        self._pipelined = pipelined
        self._while_waiting = while_waiting
        self._lock = threading.RLock()  # held during a call
        self._unanswered = 0  # calls
        self._lent: list[Array] = []  # on disk, which the helper may still have to open
        self._closed = False
        self.is_open = False
        self._stats: Mapping[str, float] = {}
        self._missed: list[Missed] = []
        try:
            self._helper = self._start_helper()
        except (OSError, HelperLost) as e:
            raise StreamBroken(f"Cannot start a process to write {setup.path}: {e}") from e
        try:
            self._call(WriterService.open, setup)
        except BaseException:
            self.abandon()
            raise

    def _start_helper(self) -> HelperProcess[Any]:
        return HelperProcess(WriterService)

    @property
    def pid(self) -> int:
        """The id of the helper process."""
        return self._helper.pid

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the helper has answered."""
        return self._helper.fileno()

    def is_idle(self) -> bool:
        """Return whether the helper has answered every call. Raises the error of the last one."""
        with self._lock:
            if self._closed:
                raise self._exit_error()
            while self._helper.wait(0.0):  # if it owes no reply, it has exited
                self._take_reply()
            return not self._unanswered

    def put_arrays(self, arrays: Mapping[str, Array]) -> None:
        """Publish one step without openPMD metadata; see `AdiosWriter.put_arrays`."""
        on_disk = {n: scratch.Reference.to(a) for n, a in arrays.items() if scratch.on_disk(a)}
        others = {name: array for name, array in arrays.items() if name not in on_disk}
        self._call(WriterService.put_arrays, others, on_disk)
        self._lent = [arrays[name] for name in on_disk]

    def prepare(self, frames: Sequence[Frame]) -> SharedMemoryBuffer:
        """Copy an iteration for `put_prepared` or `withdraw`, even during another thread's call."""
        return self._helper.prepare(WriterService.put, frames)

    def put_prepared(self, iteration: SharedMemoryBuffer) -> None:
        """Publish a prepared iteration; see `AdiosWriter.put`."""
        with self._lock:
            self._finish_call()
            self._start_call(iteration)

    def withdraw(self, iteration: SharedMemoryBuffer) -> None:
        """Discard a prepared iteration."""
        self._helper.withdraw(iteration)

    def admit_readers(self) -> None:
        """Publish an empty step; see `AdiosWriter.admit_readers`."""
        self._call(WriterService.admit_readers)

    def missed(self) -> list[Missed]:
        """Return the iterations lost since the last call."""
        missed = self._missed
        self._missed = []
        return missed

    def stats(self) -> Mapping[str, float]:
        """Return the counters of the `AdiosWriter` as of its last reply."""
        return self._stats

    def check(self) -> None:
        """Raise StreamBroken if the helper has exited. Any thread may call this."""
        if self._helper.has_exited():
            raise self._exit_error()

    def close(self) -> None:
        """Wait for readers to drain the queue, then close. Readers see ENDED."""
        self._end(WriterService.close)

    def break_off(self) -> None:
        """Wait for readers to drain the queue, then end the stream as PRODUCER_LOST."""
        self._end(WriterService.break_off)

    def kill(self) -> None:
        """Break the stream, but keep the shared memory, which another thread may be filling."""
        self._helper.kill()

    def abandon(self) -> None:
        """Abort the stream. Readers see PRODUCER_LOST."""
        self.kill()  # first, as it ends a call that holds the lock
        with self._lock:
            self._closed = True
            self._helper.close()

    def _end(self, method: Callable[[WriterService], WriterReport]) -> None:
        with self._lock:
            if self._closed:
                return
            try:
                self._call(method)
                self._finish_call()
            finally:
                self.abandon()

    def _call(self, method: Callable[..., WriterReport], *arguments: object) -> None:
        with self._lock:
            self._finish_call()
            self._start_call(self._prepare_call(method, *arguments))

    def _prepare_call(
        self, method: Callable[..., WriterReport], *arguments: object
    ) -> SharedMemoryBuffer:
        try:
            return self._helper.prepare(method, *arguments)
        except OSError as e:
            raise StreamBroken(f"{self._path}: no shared memory for its output: {e}") from e

    def _start_call(self, call: SharedMemoryBuffer) -> None:
        with self._whole_message():
            self._helper.deliver(call)
            self._unanswered += 1
        if not self._pipelined:
            self._finish_call()

    def _finish_call(self) -> None:
        """Wait for any reply that the helper owes. If interrupted, the next call resumes this."""
        if self._closed:
            raise self._exit_error()
        while self._unanswered:
            while not self._helper.wait(CHECK_S if self._while_waiting else None):
                assert self._while_waiting is not None
                self._while_waiting()
            self._take_reply()

    def _take_reply(self) -> None:
        with self._whole_message():
            owed, self._unanswered = self._unanswered, 0  # none, if this raises
            try:
                report: WriterReport = self._helper.result()
            except HelperLost as e:
                raise self._exit_error() from e
            self._unanswered = owed - report.calls
        self.is_open = True
        self._stats = report.stats
        self._missed += report.missed

    @contextmanager
    def _whole_message(self) -> Iterator[None]:
        """If a signal handler raises in mid-message, a later call could get the rest of it."""
        try:
            yield
        except BillowError:
            raise
        except BaseException:
            self._give_up_channel()
            raise

    def _give_up_channel(self) -> None:
        self.kill()

    def _exit_error(self) -> StreamBroken:
        return StreamBroken(
            f"{self._path}: the writer process (pid {self.pid}) has exited: "
            f"{self._helper.exit_reason()}. Its readers see a lost producer."
        )
