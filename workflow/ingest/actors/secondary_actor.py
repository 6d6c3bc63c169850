"""The actor that reads a secondary stream, such as a simulation's radiation output.

It supplies the transform actors with the records of their boxes. The driver decides which outputs
it keeps until then; see `stream_join`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from typing import Any

from workflow.data.protocols import Transform
from workflow.data.types import Box, Dropped, Frame, Key
from workflow.errors import DataError, StreamError
from workflow.ingest import chain as chains
from workflow.ingest.actors.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.ingest.messages import Admission, PollResult, ReadResult
from workflow.ingest.secondary_records import SecondaryOutput
from workflow.streams.openpmd.iteration import Iteration, MainOutput
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.readers.proxy import ProxyArrival
from workflow.streams.readers.step_reader import StepReader
from workflow.streams.sst.contact import Contact

log = logging.getLogger(__name__)


class SecondaryStreamActor:
    """Reads one secondary stream.

    Args:
        name: Name of the actor.
        make_reader: Opens the stream in the actor's process.
        chain: The transforms, which determine the records and boxes to read.
    """

    def __init__(self, *, name: str, make_reader: MakeReader, chain: Sequence[Transform]) -> None:
        self._cursor = StreamCursor(name, make_reader, None, chain)
        self._chain = tuple(chain)
        self._warnings = StreamWarnings(name)
        self._buffered: dict[int, SecondaryOutput | str] = {}  # a copy, or why copying failed

    def open(self, stream: str, contact: Contact) -> Admission:
        """Clear the buffer and connect to a stream; see `StreamCursor.open`."""
        self._buffered.clear()
        return self._cursor.open(stream, contact)

    def poll(self, keep: Collection[int], main_at: float = -1) -> PollResult | None:
        """Release the held iteration, and poll for the next one.

        Args:
            keep: The held or buffered iterations that may still be read.
            main_at: The newest iteration of the main stream; inf after its end.
        """
        reader = self._cursor.reader
        if isinstance(reader, StepReader):
            reader.note_writer_at(main_at)
        held = self._cursor.arrival
        if held is not None:
            if held.iteration in keep:
                self._buffered[held.iteration] = self._copy_held()
            self._release()
        self._buffered = {n: output for n, output in self._buffered.items() if n in keep}
        return self._cursor.poll()

    def read_boxes(
        self, iteration: int, main: MainOutput, assigned: Sequence[Sequence[Box]]
    ) -> tuple[Any, ...]:
        """Read the records that the main stream lacks, and release the iteration.

        Args:
            iteration: Number of a held or buffered iteration.
            main: The main stream's iteration.
            assigned: The boxes of each transform actor. Only these are transferred.

        Returns:
            A `ReadResult`, followed by one list of frames per transform actor.
        """
        began = time.monotonic()
        result = ReadResult(iteration=iteration)
        wanted = [box for own in assigned for box in own if chains.selects_box(self._chain, box)]
        held = self._cursor.arrival
        if held is not None and held.iteration == iteration:
            found = self._read(self._held(), iteration, main, wanted)
            self._release()
            result.read_bytes = transferred_bytes(found)
        else:
            found = self._read(self._buffered.pop(iteration), iteration, main, wanted)
        frames = {frame.key.box: frame for frame in found}
        packs = [[frames[box.index] for box in own if box.index in frames] for own in assigned]
        result.read_s = time.monotonic() - began
        return (result, *packs)

    def close(self) -> None:
        """Disconnect from the stream."""
        self._cursor.close()

    # ------------------------------------------------------------ internals

    def _held(self) -> SecondaryOutput:
        assert isinstance(self._cursor.arrival, Iteration | ProxyArrival)
        return SecondaryOutput(self._cursor.arrival, self._chain, self._cursor.intervals.latest)

    def _release(self) -> None:
        self._cursor.read((), ())

    def _copy_held(self) -> SecondaryOutput | str:
        try:
            return self._held().copy(self._cursor.reader.name, self._warnings)
        except (StreamError, DataError) as e:
            return str(e)

    def _read(
        self, output: SecondaryOutput | str, iteration: int, main: MainOutput, boxes: Sequence[Box]
    ) -> Sequence[Frame | Dropped]:
        if isinstance(output, str):
            return self._dropped(iteration, boxes, output)
        try:
            return output.read(main, boxes)
        except (StreamError, DataError) as e:
            return self._dropped(iteration, boxes, str(e))

    def _dropped(self, iteration: int, boxes: Sequence[Box], why: str) -> list[Dropped]:
        stream = self._cursor.reader.name
        log.warning("%s: iteration %d: %s", stream, iteration, why)
        keys = (Key(stream, iteration, box.index) for box in boxes)
        return [Dropped(key=key, by=f"stream {stream}", reason=why) for key in keys]
