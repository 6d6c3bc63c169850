"""The actor that reads a secondary stream, such as a simulation's radiation output.

It supplies the transform actors with the records of their boxes. An iteration that the main stream
has not reached is held open, or buffered if holding it would block the simulation.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.ingest import chain as chains
from workflow.ingest.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.ingest.tiles import Tiles
from workflow.protocols import Transform
from workflow.streams.contact import Contact
from workflow.types import Box, Dropped, Frame, Key

Frames = Sequence[Frame | Dropped]


@dataclass(frozen=True)
class BufferedIteration:
    """A copy of a complete iteration, or the reason why copying failed."""

    boxes: tuple[Box, ...]
    frames: Frames
    why: str


class SecondaryStreamActor:
    """Reads one secondary stream, which `make_reader` opens in the actor's process."""

    def __init__(
        self,
        *,
        name: str,
        make_reader: MakeReader,
        chain: Sequence[Transform],
        window: int,
        tiles: Tiles | None = None,
    ) -> None:
        self._cursor = StreamCursor(name, make_reader, tiles)
        self._chain, self._window = tuple(chain), window
        self._copies: dict[int, BufferedIteration] = {}

    def open(self, stream: str, contact: Contact) -> dict[str, Any]:
        """Clear the buffer and connect to a stream; see `StreamCursor.open`."""
        self._copies.clear()
        return self._cursor.open(stream, contact)

    def look(self, keep: bool) -> dict[str, Any] | None:
        """Release the held iteration, buffering it if `keep`, and peek at the next one."""
        if (held := self._cursor.arrival) is not None:
            boxes = held.boxes if keep else ()
            frames, why = self._cursor.read(boxes, self._wanted(held.offers(), offered=()))
            if keep:
                self._copies[held.iteration] = BufferedIteration(held.boxes, frames, why)
            for old in list(self._copies)[: -self._window]:
                del self._copies[old]
        return self._cursor.look()

    def hand_out(
        self, iteration: int, offered: Sequence[str], boxes: int, dealt: Sequence[Sequence[Box]]
    ) -> tuple[Any, ...]:
        """Read the records that the main stream lacks, and discard earlier buffered iterations.

        Args:
            iteration: A held or buffered iteration.
            offered: Records available in the main stream.
            boxes: Number of boxes in the main stream's iteration.
            dealt: The boxes assigned to each reader. Only these are transferred.

        Returns:
            Result metadata, followed by one list of frames per reader.
        """
        began = time.monotonic()
        wanted = [box for mine in dealt for box in mine if chains.selects_box(self._chain, box)]
        held, size = self._cursor.arrival, 0
        if held is not None and held.iteration == iteration:
            theirs = match_boxes(wanted, held.boxes, boxes)
            needed = {box.index: box for box in theirs.values()}
            records = self._wanted(held.offers(), offered)
            frames, why = self._cursor.read(list(needed.values()), records)
            there, size = dict(zip(needed, frames, strict=not why)), transferred_bytes(frames)
        else:
            whole = self._copies[iteration]
            theirs, why = match_boxes(wanted, whole.boxes, boxes), whole.why
            there = {b.index: f for b, f in zip(whole.boxes, whole.frames, strict=not why)}
        self._copies = {n: self._copies[n] for n in following(list(self._copies), iteration)}
        rows = {
            box.index: self._row(box, iteration, theirs.get(box.index), there, why)
            for box in wanted
        }
        packs = [[rows[box.index] for box in mine if box.index in rows] for mine in dealt]
        return ({"bytes": size, "read_s": time.monotonic() - began}, *packs)

    def close(self) -> None:
        """Disconnect from the stream."""
        self._cursor.close()

    # ------------------------------------------------------------ internals

    def _wanted(self, here: Sequence[str], offered: Sequence[str]) -> list[str]:
        """Return the required records that are in this stream and not in `offered`."""
        in_main = chains.offered_records(self._chain, offered)
        return [r for r in chains.offered_records(self._chain, here) if r not in in_main]

    def _row(
        self,
        box: Box,
        iteration: int,
        theirs: Box | None,
        there: Mapping[int, Frame | Dropped],
        why: str,
    ) -> Frame | Dropped:
        """Return this stream's frame for a box of the main stream, or why there is none."""
        stream = self._cursor.reader.name
        found = there.get(theirs.index) if theirs is not None else None
        if isinstance(found, Frame):
            return dataclasses.replace(found, box=box)
        reason = found.reason if found is not None else why or "no matching box"
        return Dropped(key=Key(stream, iteration, box.index), by=f"stream {stream}", reason=reason)


def following(copies: list[int], iteration: int) -> list[int]:
    """Return the copied iterations that arrived after one; none follow the one still held open."""
    return copies[copies.index(iteration) + 1 :] if iteration in copies else []


def match_boxes(boxes: Sequence[Box], theirs: Sequence[Box], count: int) -> dict[int, Box]:
    """Map indices of main stream boxes to secondary stream boxes, omitting unmatched ones.

    Boxes with an offset are matched by position. Others (PIConGPU's radiation has one row per rank)
    are matched by index if both streams have `count` boxes. A single box without particles or
    position is a sum over ranks and matches every box.
    """
    if theirs and theirs[0].tile:
        # Tiles of different grids cover different regions.
        pairs = [(b, theirs[b.index]) for b in boxes]
        return {
            b.index: t
            for b, t in pairs
            if not t.offset or (b.offset, b.extent) == (t.offset, t.extent)
        }
    places = {(b.offset, b.extent): b for b in theirs if b.offset}
    if places:
        found = {b.index: places.get((b.offset, b.extent)) for b in boxes}
        return {index: box for index, box in found.items() if box is not None}
    if len(theirs) == count:
        return {b.index: theirs[b.index] for b in boxes}
    if len(theirs) == 1 and theirs[0].particles is None:
        return {b.index: theirs[0] for b in boxes}
    return {}
