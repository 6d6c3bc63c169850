"""The node that reads a partner: a further stream of the simulation, such as its radiation.

It hands the transform nodes the records of their boxes. What the main stream has yet to come to
is held open, or is copied out where the simulation could not go on otherwise.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.ingest import chain as chains
from workflow.ingest.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.protocols import Transform
from workflow.streams.contact import Contact
from workflow.types import Box, Dropped, Frame, Key

Frames = Sequence[Frame | Dropped]


@dataclass(frozen=True)
class BufferedIteration:
    """An iteration that was copied out whole; or why it could not be."""

    boxes: tuple[Box, ...]
    frames: Frames
    why: str


class SecondaryStreamActor:
    """One partner's reader. `make_reader` opens the stream, where the node runs."""

    def __init__(
        self, *, name: str, make_reader: MakeReader, chain: Sequence[Transform], window: int
    ) -> None:
        self._inlet = StreamCursor(name, make_reader)
        self._chain, self._window = tuple(chain), window
        self._copies: dict[int, BufferedIteration] = {}

    def open(self, stream: str, contact: Contact) -> dict[str, Any]:
        """Join a stream; StreamBroken if its writer is gone, StreamTimeout if it does not come."""
        self._copies.clear()
        return self._inlet.open(stream, contact)

    def look(self, keep: bool) -> dict[str, Any] | None:
        """As a transform's; of the iteration that the last one found, first copy all or nothing."""
        if (held := self._inlet.arrival) is not None:
            boxes = held.boxes if keep else ()
            frames, why = self._inlet.read(boxes, self._wanted(held.offers(), offered=()))
            if keep:
                self._copies[held.iteration] = BufferedIteration(held.boxes, frames, why)
            for old in list(self._copies)[: -self._window]:
                del self._copies[old]
        return self._inlet.look()

    def hand_out(
        self, iteration: int, offered: Sequence[str], boxes: int, dealt: Sequence[Sequence[Box]]
    ) -> tuple[Any, ...]:
        """Of an iteration with so many boxes, what the main stream has not `offered`.

        Returns the receipt and, for each of the readers that boxes were `dealt` to, their frames.
        Data moves only for these boxes. Copies of iterations before are forgotten.
        """
        began = time.monotonic()
        wanted = [box for mine in dealt for box in mine if chains.selects_box(self._chain, box)]
        held, size = self._inlet.arrival, 0
        if held is not None and held.iteration == iteration:
            theirs = match_boxes(wanted, held.boxes, boxes)
            needed = {box.index: box for box in theirs.values()}
            records = self._wanted(held.offers(), offered)
            frames, why = self._inlet.read(list(needed.values()), records)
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
        """Leave the stream."""
        self._inlet.close()

    # ------------------------------------------------------------ inside

    def _wanted(self, here: Sequence[str], offered: Sequence[str]) -> list[str]:
        """Needed records that are here, and not offered elsewhere."""
        lacking = chains.missing_records(self._chain, here)
        return [r for r in chains.missing_records(self._chain, offered) if r not in lacking]

    def _row(
        self,
        box: Box,
        iteration: int,
        theirs: Box | None,
        there: Mapping[int, Frame | Dropped],
        why: str,
    ) -> Frame | Dropped:
        """What the partner has of one box of the main stream."""
        stream = self._inlet.reader.name
        found = there.get(theirs.index) if theirs is not None else None
        if isinstance(found, Frame):
            return dataclasses.replace(found, box=box)
        reason = found.reason if found is not None else why or "it has other boxes"
        return Dropped(key=Key(stream, iteration, box.index), by=f"stream {stream}", reason=reason)


def following(copies: list[int], iteration: int) -> list[int]:
    """Return the copied iterations that arrived after one; none follow the one still held open."""
    return copies[copies.index(iteration) + 1 :] if iteration in copies else []


def match_boxes(boxes: Sequence[Box], theirs: Sequence[Box], count: int) -> dict[int, Box]:
    """The partner's box of each of these boxes, which are some of `count`; of none: left out.

    Boxes that say where they lie are found by their place, others (PIConGPU's radiation: a row per
    rank) by their index. One without particles and place belongs to all: a sum over the ranks.
    """
    places = {(b.offset, b.extent): b for b in theirs if b.offset}
    if places:
        found = {b.index: places.get((b.offset, b.extent)) for b in boxes}
        return {index: box for index, box in found.items() if box is not None}
    if len(theirs) == count:
        return {b.index: theirs[b.index] for b in boxes}
    if len(theirs) == 1 and theirs[0].particles is None:
        return {b.index: theirs[0] for b in boxes}
    return {}
