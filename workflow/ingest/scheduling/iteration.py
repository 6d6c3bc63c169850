"""The driver's record of one iteration, from its assignment until its samples enter replay."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from workflow.data.contract import DataContract
from workflow.data.types import Box, Key, Member
from workflow.data.windows.division import Outline
from workflow.ingest.assumption_check import Tracks
from workflow.ingest.assumptions import Evidence
from workflow.ingest.descriptors import Descriptors, Regime, SketchHistory
from workflow.ingest.holding_out import VisitedTimes
from workflow.ingest.messages import Pack, TransformRequest, TransformResult
from workflow.ingest.partition import ShardGroups
from workflow.ingest.sample_table import SampleTable, boxes_in
from workflow.ingest.scheduling.mover import Moves
from workflow.ingest.scheduling.window_jobs import OrderedResult, PreparedFrames
from workflow.ingest.sketches import Sketches
from workflow.state.box_sets import BoxSet
from workflow.state.ledger import ByteCounts
from workflow.streams.openpmd.shared_boxes import SharedBoxes


class SecondaryFrames(NamedTuple):
    """The frames that a secondary stream supplied for the boxes of one reader."""

    boxes: frozenset[int]  # their indices
    reference: Any  # to the list of frames


@dataclass
class InFlightIteration:
    """An iteration that the transform actors are processing.

    Replay receives its `packs`, each of which comes from one call; see `packing`.
    """

    stream: str
    number: int
    time_s: float  # simulation time
    records: tuple[str, ...]  # available in the main stream
    shards: Mapping[int, int]  # box index -> replay shard
    bytes: ByteCounts  # running totals
    held_out: bool | None = None  # None until the secondary streams are matched
    visited_before: VisitedTimes | None = None  # set with `held_out`, unless it is a member's
    is_last: bool = False  # among the newest when the stream ended, so it is not trained on
    waiting: dict[str, Sequence[Box]] = field(default_factory=dict)  # reader -> its pending boxes
    ended: set[int] = field(default_factory=set)  # boxes transformed, dropped or lost
    packs: list[Pack] = field(default_factory=list)
    first_keys: list[Key] = field(default_factory=list)  # the first box of each pack, ascending
    made: BoxSet = field(default_factory=BoxSet)  # the boxes that gave a sample
    tables: list[SampleTable] = field(default_factory=list)  # of those samples
    outlines: list[Outline | None] = field(default_factory=list)  # of each call's frames
    sketches: list[Sketches | None] = field(default_factory=list)  # the same
    evidence: list[Evidence] = field(default_factory=list)  # of all its frames
    history_before: SketchHistory | None = None  # set with the next two, in stream order
    descriptors: Descriptors | None = None
    regime: Regime | None = None
    copied: set[str] = field(default_factory=set)  # readers waiting for secondary streams
    secondary: dict[str, dict[str, SecondaryFrames]] = field(default_factory=dict)  # stream, reader
    unmatched: bool = False  # missing from a secondary stream, so it yields no samples
    position: int = 0  # in the stream
    highest_before: int = -1  # highest iteration number that preceded it
    member: Member | None = None
    begins_turn: bool = False  # other boxes are read than of the iteration before
    ordinal: int = 0  # see `BoxChoice`
    planes: Mapping[int, range] = field(default_factory=dict)  # that each box's reader also sums
    examined: Mapping[int, Sequence[Box]] = field(default_factory=dict)  # and also examines
    is_whole: bool = True  # whether all boxes are read or examined
    tracks_before: Tracks | None = None  # those of the `AssumptionCheck`, once it has passed
    windowed: OrderedResult | None = None  # once its frames have entered the time windows
    moves: Moves | None = None  # of its stored frames, once its samples are complete
    slots_per_box: float = 0.0  # see `packing`
    description: DataContract | None = None  # of its frames, until it has been compared
    parameters: Mapping[str, float] | None = None
    retried: set[str] = field(default_factory=set)  # readers whose replacement reads it again
    boxes: Sequence[Box] = ()  # all, also those that are not read

    @property
    def is_repeated(self) -> bool:
        """Whether the simulation has gone back to its time, as after a restart."""
        return self.visited_before is not None and self.visited_before.include(self.time_s)

    def sample_lists(self) -> list[Any]:
        """Return references to the lists of its samples."""
        return [samples for pack in self.packs for samples in pack.values()]

    def key(self, box: Box) -> Key:
        """Return the ledger's key for one of its boxes."""
        return Key(self.stream, self.number, box.index)

    def has_unread_boxes(self) -> bool:
        """Return whether a reader has yet to read or copy its boxes."""
        return not self.waiting.keys() <= self.copied

    def in_progress(self) -> bool:
        """Return whether it is being read, or has been read and is not waiting for a stream."""
        return self.has_unread_boxes() or self.windowed is not None or self.moves is not None

    def request_for(self, reader: str, groups: ShardGroups) -> TransformRequest:
        """Return the request for a reader's pending boxes, of which there may be none."""
        boxes = self.waiting.get(reader, [])
        return TransformRequest(
            iteration=self.number,
            boxes=SharedBoxes(boxes),
            shards=self.shards,
            groups=groups.groups_for((box.index for box in boxes), self.shards) or [0],
            held_out=bool(self.held_out),
            slots=math.ceil(len(boxes) * self.slots_per_box),
            planes=[plane for box in boxes for plane in self.planes.get(box.index, ())],
            examined=[other for box in boxes for other in self.examined.get(box.index, ())],
        )

    def secondary_frames_for(self, reader: str) -> list[Any]:
        """Return references to the secondary frames of a reader's boxes, even reassigned ones."""
        references = []
        for by_reader in self.secondary.values():
            needed = {box.index for box in self.waiting[reader]}
            for name in sorted(by_reader, key=lambda name: name != reader):  # its own first
                boxes, reference = by_reader[name]
                if needed & boxes:
                    references.append(reference)
                    needed -= boxes
        return references

    def add_samples(self, result: TransformResult, pack: Pack) -> BoxSet:
        """Add the samples of one call, in an order that does not depend on the readers' speed.

        Returns:
            Their keys.
        """
        keys = BoxSet.of_iteration(self.stream, self.number, result.made.boxes)
        self.made |= keys
        self.tables.append(result.made)
        self.outlines.append(result.outline)
        self.sketches.append(result.sketches)
        first = Key(self.stream, self.number, result.made.boxes[0])
        place = bisect(self.first_keys, first)
        self.first_keys.insert(place, first)
        self.packs.insert(place, pack)
        self.bytes += ByteCounts(kept=result.kept_bytes)
        return keys

    def frames(self) -> PreparedFrames:
        """Return what the readers have made, for a chain that has time windows."""
        return PreparedFrames(
            packs=self.packs,
            boxes=boxes_in(self.tables),
            outline=Outline.join(self.outlines),
            shards=self.shards,
            held_out=bool(self.held_out),
            member=self.member,
            begins_turn=self.begins_turn,
        )

    def replace_samples(self, tables: list[SampleTable], packs: list[Pack]) -> None:
        """Put other samples, or none, in place of those that the readers have returned."""
        self.made = BoxSet.of_iteration(self.stream, self.number, boxes_in(tables))
        self.tables = tables
        self.outlines = []
        self.sketches = []
        self.packs = packs

    def remove_reader(self, reader: str) -> list[Box]:
        """Remove a reader, and return its pending boxes that no other reader can deliver."""
        left = [box for box in self.waiting.pop(reader, []) if box.index not in self.ended]
        self.copied.discard(reader)
        if not left:
            return []
        others = {box.index for boxes in self.waiting.values() for box in boxes}
        return [box for box in left if box.index not in others]
