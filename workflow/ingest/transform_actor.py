"""The transform node: its own reader of the whole stream, frames to samples in transit.

`look` finds the next iteration and reports its boxes, `take` reads the boxes that were dealt to
this node, closes the iteration at once, and only then computes: the simulation never waits for
arithmetic.

Where a simulation writes several streams, `copy` reads and closes in place of `take`, and `make`
computes once the other streams' records of the same boxes are there
(workflow/ingest/stream_join.py).
"""

from __future__ import annotations

import copy
import dataclasses
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.errors import BillowError
from workflow.ingest import chain as chains
from workflow.ingest import partition
from workflow.ingest.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.protocols import Normaliser, Survey, Transform
from workflow.streams.contact import Contact
from workflow.types import Box, Dropped, Frame, Key, Sample

BY_CHOICE = "select"  # who drops boxes because the config does not want them


@dataclass(frozen=True)
class CopiedBoxes:
    """What was copied out of one iteration, and what the receipt has to say of it."""

    frames: Sequence[Frame | Dropped]
    dropped: list[Dropped]
    lost: list[tuple[Key, str]]


class TransformActor:
    """One transform node. `make_reader` opens the stream, where the node runs."""

    def __init__(
        self,
        *,
        name: str,
        make_reader: MakeReader,
        chain: Sequence[Transform],
        normaliser: Normaliser | None,
        seed: int,
        shards: int,
        survey: Survey | None = None,
    ) -> None:
        self.name = name
        self._inlet = StreamCursor(name, make_reader)
        self._chain = copy.deepcopy(tuple(chain))  # a stage may remember what passed this node
        self._records = chains.required_records(self._chain)
        self._draw = chains.draw_ranges(self._chain, seed=seed)
        self._normaliser = normaliser
        self._seed = seed
        self._shards = shards
        self._survey = survey  # of one node of a run: it looks at whole iterations now and then
        self._copies: dict[int, CopiedBoxes] = {}  # iterations that wait for their partners
        self._late: BillowError | None = None  # what a look on the way met, for the next one

    def open(self, stream: str, contact: Contact) -> dict[str, Any]:
        """Join a stream; StreamBroken if its writer is gone, StreamTimeout if it does not come."""
        self._copies.clear()
        self._late = None
        return self._inlet.open(stream, contact)

    def look(self) -> dict[str, Any] | None:
        """The next iteration's metadata, a change of the stream's state, or None: nothing new."""
        if self._late is not None:
            late, self._late = self._late, None
            raise late
        return self._inlet.look()

    def take(
        self,
        iteration: int,
        boxes: Sequence[Box],
        shards: Mapping[int, int],
        held_out: bool,
        on: bool = False,
    ) -> tuple[Any, ...]:
        """Samples of these boxes of the iteration that `look` found.

        Returns the receipt, one list of samples per shard (`shards`: box index -> shard) and the
        list of held-out samples. The receipt lists what was made, dropped and lost, with why. With
        `on` it has the answer of the next `look` in it, which spares a call.
        """
        copied, told = self._copy(iteration, boxes, self._records)
        receipt, *packs = self._make(iteration, copied, shards, held_out, told)
        if on:
            try:
                receipt["next"] = self._inlet.look()
            except BillowError as e:
                self._late = e  # what was made is whole
        return (receipt, *packs)

    def look_and_take(self) -> tuple[Any, ...] | None:
        """`look`, and at once `take` of all boxes: for the only reader, which need not be dealt to.

        The answer of `look` has the receipt in it, and the samples are by shard, never held out:
        who hears of the iteration decides that.
        """
        answer = self.look()
        if answer is None or "iteration" not in answer:
            return None if answer is None else (answer, *([] for _ in range(self._shards + 1)))
        number, boxes = answer["iteration"], answer["boxes"]
        shards = partition.shards_of(self._inlet.reader.name, number, boxes, self._shards)
        receipt, *packs = self.take(number, boxes, shards, False)
        return ({**answer, "receipt": receipt}, *packs)

    def copy(
        self, iteration: int, boxes: Sequence[Box], waiting: Collection[int]
    ) -> dict[str, Any]:
        """Copy these boxes out, to wait for their partners; only these iterations still do.

        Of what the chain needs, that is what this very iteration has.
        """
        arrival = self._inlet.arrival
        assert arrival is not None, "copy before look"
        self._copies = {n: copied for n, copied in self._copies.items() if n in waiting}
        lacking = chains.missing_records(self._chain, arrival.offers())
        records = [record for record in self._records if record not in lacking]
        copied, told = self._copy(iteration, boxes, records)
        if boxes:
            self._copies[iteration] = copied
        return told

    def make(
        self,
        iteration: int,
        shards: Mapping[int, int],
        held_out: bool,
        partners: Sequence[Frame | Dropped],
    ) -> tuple[Any, ...]:
        """What `take` returns, of boxes that were copied; with their records of other streams."""
        copied = self._copies.pop(iteration)
        frames = [merge_frames(frame, partners) for frame in copied.frames]
        told = {"iteration": iteration, "read_s": 0.0, "bytes": 0}
        return self._make(
            iteration, dataclasses.replace(copied, frames=frames), shards, held_out, told
        )

    def close(self) -> None:
        """Leave the stream."""
        self._inlet.close()

    # ------------------------------------------------------------ inside

    def _copy(
        self, iteration: int, boxes: Sequence[Box], records: Sequence[str]
    ) -> tuple[CopiedBoxes, dict[str, Any]]:
        """The wanted ones of these boxes, copied out; the iteration is closed then."""
        arrival, stream = self._inlet.arrival, self._inlet.reader.name
        assert arrival is not None, "take before look"
        assert arrival.iteration == iteration, (arrival.iteration, iteration)
        began = time.monotonic()
        wanted = [box for box in boxes if chains.selects_box(self._chain, box)]
        looked_at = [] if self._survey is None else self._survey.look(arrival)
        frames, why = self._inlet.read(wanted, records, self._draw)
        copied = CopiedBoxes(
            frames,
            dropped=[
                Dropped(key=Key(stream, iteration, box.index), by=BY_CHOICE, reason="not selected")
                for box in boxes
                if box not in wanted
            ],
            lost=[(Key(stream, iteration, box.index), why) for box in wanted] if why else [],
        )
        told: dict[str, Any] = {
            "read_s": time.monotonic() - began,
            "bytes": transferred_bytes([*frames, *looked_at]),
        }
        if self._survey is not None:
            told["seen"] = self._survey.told()
        return copied, {"iteration": iteration, **told}

    def _make(
        self,
        iteration: int,
        copied: CopiedBoxes,
        shards: Mapping[int, int],
        held_out: bool,
        told: dict[str, Any],
    ) -> tuple[Any, ...]:
        """The receipt, and samples by shard."""
        began = time.monotonic()
        receipt = {
            **told,
            "made": [],
            "dropped": [*copied.dropped],
            "lost": copied.lost,
            "moments": {},
        }
        packs: list[list[Sample]] = [[] for _ in range(self._shards + 1)]
        kept = 0
        for frame in copied.frames:
            made = (
                frame
                if isinstance(frame, Dropped)
                else chains.run(self._chain, frame, seed=self._seed)
            )
            if isinstance(made, Dropped):
                receipt["dropped"].append(made)
                continue
            receipt["made"].append(made.key)
            kept += sum(a.nbytes for a in made.arrays.values())
            if self._normaliser is not None and not held_out:
                receipt["moments"][made.key] = self._normaliser.measure(made)
            packs[self._shards if held_out else shards[made.box.index]].append(made)
        receipt |= {"compute_s": time.monotonic() - began, "kept": kept}
        receipt["stats"] = dict(self._inlet.reader.stats())
        return (receipt, *packs)


def merge_frames(frame: Frame | Dropped, partners: Sequence[Frame | Dropped]) -> Frame | Dropped:
    """A box with its records of all streams; its own come first where two have the same."""
    if isinstance(frame, Dropped):
        return frame
    for partner in partners:
        if isinstance(partner, Dropped):
            if partner.key.box == frame.box.index:
                return dataclasses.replace(partner, key=frame.key)
        elif partner.box.index == frame.box.index:
            frame = dataclasses.replace(
                frame,
                arrays={**partner.arrays, **frame.arrays},
                units={**partner.units, **frame.units},
                particles={**partner.particles, **frame.particles},
            )
    return frame
