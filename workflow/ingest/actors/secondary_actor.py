"""The actor that reads a secondary stream, such as a simulation's radiation output.

It supplies the transform actors with the records of their boxes. An iteration that the main stream
has not reached is held open, or buffered if holding it would block the simulation.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Sequence
from typing import Any

from workflow.errors import DataError, StreamError
from workflow.ingest import chain as chains
from workflow.ingest.actors.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.ingest.messages import Admission, PollResult, ReadResult
from workflow.ingest.secondary_records import SecondaryOutput
from workflow.protocols import Transform
from workflow.streams.openpmd.iteration import MainOutput
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.readers.step_reader import StepReader
from workflow.streams.sst.contact import Contact
from workflow.types import Box, Dropped, Frame, Key

log = logging.getLogger(__name__)


class SecondaryStreamActor:
    """Reads one secondary stream.

    Args:
        name: Name of the actor.
        make_reader: Opens the stream in the actor's process.
        chain: The transforms, which determine the records and boxes to read.
        window: Largest number of buffered iterations.
        any_order: Keep each buffered iteration until it is read, however many there are.
    """

    def __init__(
        self,
        *,
        name: str,
        make_reader: MakeReader,
        chain: Sequence[Transform],
        window: int,
        any_order: bool = False,
    ) -> None:
        self._cursor = StreamCursor(name, make_reader, None, chain)
        self._chain = tuple(chain)
        self._window = sys.maxsize if any_order else window
        self._any_order = any_order
        self._warnings = StreamWarnings(name)
        # In order of arrival: a copy, or the reason why copying failed.
        self._buffered: dict[int, SecondaryOutput | str] = {}

    def open(self, stream: str, contact: Contact) -> Admission:
        """Clear the buffer and connect to a stream; see `StreamCursor.open`."""
        self._buffered.clear()
        return self._cursor.open(stream, contact)

    def poll(self, keep: bool, main_at: float = -1) -> PollResult | None:
        """Release the held iteration, and poll for the next one.

        Args:
            keep: Whether to buffer the held iteration.
            main_at: The newest iteration of the main stream; inf after its end.
        """
        reader = self._cursor.reader
        if isinstance(reader, StepReader):
            reader.note_writer_at(main_at)
        held = self._cursor.arrival
        if held is not None:
            if keep:
                self._buffered[held.iteration] = self._copy_held()
            self._release()
            for number in list(self._buffered)[: -self._window]:
                del self._buffered[number]
        return self._cursor.poll()

    def read_boxes(
        self, iteration: int, main: MainOutput, assigned: Sequence[Sequence[Box]]
    ) -> tuple[Any, ...]:
        """Read the records that the main stream lacks, and discard earlier buffered iterations.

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
            found = self._read(self._buffered[iteration], iteration, main, wanted)
        later = following(list(self._buffered), iteration, any_order=self._any_order)
        self._buffered = {number: self._buffered[number] for number in later}
        frames = {frame.key.box: frame for frame in found}
        packs = [[frames[box.index] for box in own if box.index in frames] for own in assigned]
        result.read_s = time.monotonic() - began
        return (result, *packs)

    def close(self) -> None:
        """Disconnect from the stream."""
        self._cursor.close()

    # ------------------------------------------------------------ internals

    def _held(self) -> SecondaryOutput:
        assert self._cursor.arrival is not None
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


def following(buffered: list[int], iteration: int, *, any_order: bool = False) -> list[int]:
    """Return the buffered iterations that can be needed after one: usually the later arrivals."""
    if any_order:
        return [number for number in buffered if number != iteration]
    if iteration not in buffered:
        return []  # it is held open
    return buffered[buffered.index(iteration) + 1 :]
