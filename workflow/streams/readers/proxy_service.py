"""The SST reader in the helper process of a `ProxyReader`, and its replies."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.data.arrays.ranges import Draw
from workflow.data.types import Box, Dropped, Frame, Member, StreamState
from workflow.errors import BillowError
from workflow.streams.adios import guard
from workflow.streams.openpmd.iteration import Iteration, MainOutput
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import take_warnings
from workflow.streams.sst.contact import Contact
from workflow.streams.sst.presence import ReaderStatusFile
from workflow.streams.sst.tuning import release_freed_memory
from workflow.system.process.channel import SharedMemoryBuffer, SharedMemoryChannel
from workflow.system.process.service import Call, Service

if TYPE_CHECKING:
    from workflow.streams.layouts.spec import SourceLayout
    from workflow.streams.readers.adios import AdiosReader


READ_AHEAD_BYTES = 2**22  # a smaller transfer is not worth the risk of making it in vain


@dataclass(frozen=True, kw_only=True)
class ReaderSetup:
    """The arguments of an `AdiosReader`."""

    path: Path | str
    contact: Contact | None
    name: str
    parameters: Mapping[str, str]
    deadline_s: float | None
    layout: SourceLayout | None
    validate_every: int
    status_file: ReaderStatusFile


@dataclass(kw_only=True)
class IterationHeader:
    """The metadata of the held iteration, and the stream's new warnings."""

    iteration: int
    time_s: float
    dt_s: float
    boxes: tuple[Box, ...]
    records: tuple[str, ...]
    size_bytes: int
    member: Member | None
    is_burst: bool
    warnings: Sequence[str]

    def offers(self) -> tuple[str, ...]:
        return self.records

    def size(self) -> int:
        return self.size_bytes


@dataclass(frozen=True)
class ReaderReport[T]:
    """The result of a call, and the reader's counters after it."""

    value: T
    stats: Mapping[str, float]


class ReaderService(Service):
    """Holds one iteration at a time, and reads from it on request.

    If the owner read all boxes of an iteration, the same records of the next one are read in
    advance, while the owner still works on the previous one.
    """

    def __init__(self) -> None:
        from workflow.streams.readers.adios import AdiosReader  # only the helper loads ADIOS2

        guard.declare_helper()
        self._reader_class = AdiosReader
        self._reader: AdiosReader | None = None
        self._status_file: ReaderStatusFile | None = None
        self._held: Iteration | None = None
        self._last_records: Sequence[str] | None = None  # of the last call, if it read all boxes
        self._expected_records: Sequence[str] | None = None  # the same, of the last iteration
        self._read_ahead: SharedMemoryBuffer | None = None  # the reply to the expected call
        self._largest_bytes = READ_AHEAD_BYTES  # of the replies after which the heap was trimmed

    def open(self, setup: ReaderSetup) -> ReaderReport[None]:
        """Wait until the writer admits this reader."""
        self._status_file = setup.status_file
        self._reader = self._reader_class(
            "SST",
            setup.path,
            contact=setup.contact,
            name=setup.name,
            parameters=setup.parameters,
            deadline_s=setup.deadline_s or 0.0,
            layout=setup.layout,
            validate_every=setup.validate_every,
            status_file=setup.status_file,
            waits=True,
        )
        return self._report(None)

    def advance(self) -> ReaderReport[IterationHeader | StreamState]:
        """Release the held iteration, and wait for the next one or for the final state."""
        assert self._reader is not None
        if self._held is not None:
            self._held.release()
            self._held = None
        self._held = self._reader.poll_packed()
        if self._held is None:
            self._reader.close()  # close first: once notified, the owner may kill this process
            return self._report(self._reader.state())
        header = IterationHeader(
            iteration=self._held.iteration,
            time_s=self._held.time_s,
            dt_s=self._held.dt_s,
            boxes=self._held.boxes,
            records=self._held.offers(),
            size_bytes=self._held.size(),
            member=self._held.member,
            is_burst=self._held.is_burst,
            warnings=take_warnings(),
        )
        return self._report(header)

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None
    ) -> ReaderReport[list[Frame | Dropped]]:
        assert self._held is not None
        return self._report(self._held.read(boxes, records, draw))

    def read_joined(
        self, main: MainOutput, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None
    ) -> ReaderReport[list[Frame | Dropped]]:
        assert self._held is not None
        return self._report(self._held.read_joined(main, boxes, records, draw))

    def copy(self, records: Collection[str] | None) -> ReaderReport[Layout]:
        assert self._held is not None
        return self._report(self._held.copy(records))

    def serve(self, channel: SharedMemoryChannel) -> None:
        call: Call = channel.receive()
        if call.method == "advance":
            self._discard_read_ahead(channel)
            channel.send(self.execute(call))
            self._start_read_ahead(channel)
            return
        self._last_records = self._records_read_in_full(call)
        if self._read_ahead is not None and self._last_records == self._expected_records:
            channel.deliver(self._read_ahead)
            self._read_ahead = None
        else:
            channel.deliver(self._transfer(channel, call))

    def _transfer(self, channel: SharedMemoryChannel, call: Call) -> SharedMemoryBuffer:
        """Run a call, in which the engine reads straight into the memory of the reply."""
        reply = channel.prepare_result(lambda: self.execute(call))
        if reply.array_bytes > 2 * self._largest_bytes:  # most of it went through the heap
            self._largest_bytes = reply.array_bytes
            release_freed_memory()
        return reply

    def _start_read_ahead(self, channel: SharedMemoryChannel) -> None:
        if self._held is None:
            return
        self._expected_records = self._last_records
        self._last_records = None
        if self._expected_records and self._held.size() >= READ_AHEAD_BYTES:
            call = Call("read", (self._held.boxes, self._expected_records, None))
            self._read_ahead = self._transfer(channel, call)

    def _discard_read_ahead(self, channel: SharedMemoryChannel) -> None:
        if self._read_ahead is not None:
            channel.withdraw(self._read_ahead)
            self._read_ahead = None

    def _records_read_in_full(self, call: Call) -> Sequence[str] | None:
        """Return the records of a call that reads all particles of all boxes, or else None."""
        if call.method != "read" or self._held is None:
            return None
        boxes, records, draw = call.arguments
        if draw is not None or tuple(boxes) != self._held.boxes or any(box.tile for box in boxes):
            return None
        return tuple(records)

    def _report[T](self, value: T) -> ReaderReport[T]:
        assert self._reader is not None
        return ReaderReport(value, self._reader.stats())

    def explain(self, error: Exception) -> BillowError:
        if isinstance(error, BillowError):
            return super().explain(error)
        raise error  # ends the process, so that the run replaces its owner

    def disconnect(self) -> None:
        """Leave the stream open, so that the end of this process drops the connection.

        A writer of ADIOS2 2.12.1 can forget a Close that arrives during its EndStep, and then waits
        for that reader forever. It notices a dropped connection again two seconds later.
        """
        if self._status_file is not None:
            self._status_file.remove()
