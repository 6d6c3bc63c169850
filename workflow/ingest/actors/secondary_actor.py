"""The actor that reads a secondary stream, such as a simulation's radiation output.

It supplies the transform actors with the records of their boxes. An iteration that the main stream
has not reached is held open, or buffered if holding it would block the simulation.
"""

from __future__ import annotations

import dataclasses
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.ingest import chain as chains
from workflow.ingest.actors.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.ingest.messages import Admission, PollResult, ReadResult
from workflow.ingest.tiles import Tiles
from workflow.protocols import Transform
from workflow.streams.readers.step_reader import StepReader
from workflow.streams.sst.contact import Contact
from workflow.types import Box, Dropped, Frame, Key

Frames = Sequence[Frame | Dropped]


@dataclass(frozen=True)
class BufferedIteration:
    """A copy of an iteration with one frame per box, or the reason why copying failed."""

    boxes: tuple[Box, ...]
    frames: Frames
    why: str


class SecondaryStreamActor:
    """Reads one secondary stream.

    Args:
        name: Name of the actor.
        make_reader: Opens the stream in the actor's process.
        chain: The transforms, which determine the records and boxes to read.
        window: Largest number of buffered iterations.
        tiles: Number of tiles per axis, to use instead of the writer's boxes.
        any_order: Keep each buffered iteration until it is read, however many there are.
    """

    def __init__(
        self,
        *,
        name: str,
        make_reader: MakeReader,
        chain: Sequence[Transform],
        window: int,
        tiles: Tiles | None = None,
        any_order: bool = False,
    ) -> None:
        self._cursor = StreamCursor(name, make_reader, tiles, chain)
        self._chain = tuple(chain)
        self._window = sys.maxsize if any_order else window
        self._any_order = any_order
        self._buffered: dict[int, BufferedIteration] = {}  # in order of arrival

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
            records = self._records_to_read(held.offers(), main_records=())
            frames, why = self._cursor.read(held.boxes if keep else (), records)
            if keep:
                self._buffered[held.iteration] = BufferedIteration(held.boxes, frames, why)
            for number in list(self._buffered)[: -self._window]:
                del self._buffered[number]
        return self._cursor.poll()

    def read_boxes(
        self,
        iteration: int,
        main_records: Sequence[str],
        main_boxes: int,
        assigned: Sequence[Sequence[Box]],
    ) -> tuple[Any, ...]:
        """Read the records that the main stream lacks, and discard earlier buffered iterations.

        Args:
            iteration: Number of a held or buffered iteration.
            main_records: Records available in the main stream.
            main_boxes: Number of boxes in the main stream's iteration.
            assigned: The boxes of each transform actor. Only these are transferred.

        Returns:
            A `ReadResult`, followed by one list of frames per transform actor.
        """
        began = time.monotonic()
        result = ReadResult(iteration=iteration)
        wanted = [box for own in assigned for box in own if chains.selects_box(self._chain, box)]
        held = self._cursor.arrival
        if held is not None and held.iteration == iteration:
            matches = match_boxes(wanted, held.boxes, main_boxes)
            needed = tuple({box.index: box for box in matches.values()}.values())
            records = self._records_to_read(held.offers(), main_records)
            copied = BufferedIteration(needed, *self._cursor.read(list(needed), records))
            result.read_bytes = transferred_bytes(copied.frames)
        else:
            copied = self._buffered[iteration]
            matches = match_boxes(wanted, copied.boxes, main_boxes)
        later = following(list(self._buffered), iteration, any_order=self._any_order)
        self._buffered = {number: self._buffered[number] for number in later}
        frames = frames_for(wanted, matches, copied, self._cursor.reader.name, iteration)
        packs = [[frames[box.index] for box in own if box.index in frames] for own in assigned]
        result.read_s = time.monotonic() - began
        return (result, *packs)

    def close(self) -> None:
        """Disconnect from the stream."""
        self._cursor.close()

    # ------------------------------------------------------------ internals

    def _records_to_read(self, records: Sequence[str], main_records: Sequence[str]) -> list[str]:
        """Return those of this stream's records that the chain uses and the main stream lacks."""
        in_main = chains.offered_records(self._chain, main_records)
        used = chains.offered_records(self._chain, records)
        return [record for record in used if record not in in_main]


def frames_for(
    boxes: Sequence[Box],
    matches: Mapping[int, Box],
    copied: BufferedIteration,
    stream: str,
    iteration: int,
) -> dict[int, Frame | Dropped]:
    """Return a secondary stream's frame for each box of the main stream, or why there is none."""
    pairs = zip(copied.boxes, copied.frames, strict=not copied.why)
    by_index = {box.index: frame for box, frame in pairs}
    frames: dict[int, Frame | Dropped] = {}
    for box in boxes:
        match = matches.get(box.index)
        found = None if match is None else by_index.get(match.index)
        if isinstance(found, Frame):
            frames[box.index] = dataclasses.replace(found, box=box)
            continue
        reason = copied.why or "no matching box"
        if found is not None:
            reason = found.reason
        key = Key(stream, iteration, box.index)
        frames[box.index] = Dropped(key=key, by=f"stream {stream}", reason=reason)
    return frames


def following(buffered: list[int], iteration: int, *, any_order: bool = False) -> list[int]:
    """Return the buffered iterations that can be needed after one: usually the later arrivals."""
    if any_order:
        return [number for number in buffered if number != iteration]
    if iteration not in buffered:
        return []  # it is held open
    return buffered[buffered.index(iteration) + 1 :]


def match_boxes(boxes: Sequence[Box], secondary: Sequence[Box], count: int) -> dict[int, Box]:
    """Find the box of a secondary stream that belongs to each box of the main stream.

    Boxes with an offset are matched by position. Others (PIConGPU's radiation has one row per rank)
    are matched by index if both streams have equally many. A single box without particles or
    position is a sum over ranks and matches every box.

    Args:
        boxes: Some boxes of the main stream.
        secondary: All boxes of the secondary stream.
        count: Number of all boxes of the main stream.

    Returns:
        The secondary box by index of the main box. Unmatched boxes are omitted.
    """
    if secondary and secondary[0].tile:
        matches = {}
        for box in boxes:
            tile = secondary[box.index]
            # Tiles of different grids cover different regions.
            if not tile.offset or (box.offset, box.extent) == (tile.offset, tile.extent):
                matches[box.index] = tile
        return matches
    by_region = {(box.offset, box.extent): box for box in secondary if box.offset}
    if by_region:
        found = {box.index: by_region.get((box.offset, box.extent)) for box in boxes}
        return {index: box for index, box in found.items() if box is not None}
    if len(secondary) == count:
        return {box.index: secondary[box.index] for box in boxes}
    if len(secondary) == 1 and secondary[0].particles is None:
        return {box.index: secondary[0] for box in boxes}
    return {}
