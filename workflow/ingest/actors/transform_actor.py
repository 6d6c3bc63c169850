"""The actor that reads frames from the stream and transforms them into samples.

`poll` reports the boxes of the next iteration. `transform` reads those assigned to this actor and
releases the iteration before computing, so that it is not held open during the transforms.

With secondary streams, `copy_boxes` reads and releases instead, and `transform_copied` computes
once the other streams' records are available. See `stream_join`.
"""

from __future__ import annotations

import dataclasses
import time
import zlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from workflow.data.arrays import scans
from workflow.data.arrays.ranges import Draw
from workflow.data.protocols import Arrival, Normaliser, Survey, Transform
from workflow.data.recipes import by_channel
from workflow.data.tiles import TiledArrival, Tiles
from workflow.data.types import Array, Box, Dropped, Frame, Key, Sample
from workflow.data.windows import STACKED
from workflow.data.windows.division import Outline
from workflow.errors import BillowError, DataError, StreamError
from workflow.ingest import chain as chains
from workflow.ingest import partition, sketches
from workflow.ingest.activity import sum_planes
from workflow.ingest.actors import packing
from workflow.ingest.actors.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.ingest.assumptions import Assumptions
from workflow.ingest.contracts import FrameDescriber
from workflow.ingest.messages import (
    Admission,
    IterationInfo,
    Packs,
    PollResult,
    ReadResult,
    Share,
    TransformRequest,
    TransformResult,
)
from workflow.streams.sst.contact import Contact
from workflow.streams.sst.tuning import keep_freed_memory

BY_CHOICE = "select"  # `Dropped.by` for boxes that the config excludes
CHECKED_VALUES = 256  # of each array, by which a resumed run recognises its source


@dataclass(frozen=True)
class CopiedBoxes:
    """The frames copied from one iteration, and the boxes that were dropped or lost."""

    frames: list[Frame | Dropped]
    dropped: list[Dropped]
    lost: list[tuple[Key, str]]

    def arrays(self) -> list[Array]:
        frames = (frame for frame in self.frames if isinstance(frame, Frame))
        return [array for frame in frames for array in frame.arrays.values()]


class TransformActor:
    """Reads assigned boxes and applies the transform chain.

    Args:
        name: Name of the actor.
        make_reader: Opens the stream in the actor's process, unless its `cursor` is given outputs.
        chain: The transforms, in order.
        normaliser: Measures the normalisation statistics of training samples, if given.
        seed: The seed of the run.
        shards: The replay shards, or their number if each has its own server.
        windows: The holders of the time windows, which take the lists in place of the servers.
        survey: Computes the plasma preview, if given. It occasionally reads whole iterations.
        tiles: Number of tiles per axis, to use instead of the writer's boxes.
        remote: Whether results are serialised, so that they can be views of the reader's memory.
        describes: Whether to return the sketches of the frames.
        assumptions: Those on which to return evidence.
    """

    def __init__(
        self,
        *,
        name: str,
        make_reader: MakeReader | None,
        chain: Sequence[Transform],
        normaliser: Normaliser | None,
        seed: int,
        shards: int | partition.ShardGroups,
        windows: partition.WindowGroups | None = None,
        survey: Survey | None = None,
        tiles: Tiles | None = None,
        remote: bool = False,
        describes: bool = False,
        assumptions: Assumptions | None = None,
    ) -> None:
        self.name = name
        self.cursor = StreamCursor(name, make_reader, tiles, chain)
        self._chains = chains.MemberChains(chain)
        self._chain = self._chains.shared
        self._describer = FrameDescriber(self._chain)
        self._normaliser = normaliser
        self._seed = seed
        self._shards = partition.ShardGroups.of(shards).shards
        self._groups = windows or partition.ShardGroups.of(shards)
        self._divides_frames = windows is not None and len(windows) > 1
        self._remote = remote
        self._describes = describes
        self._assumptions = assumptions or Assumptions()
        self._survey = survey
        self._draw = chains.draw_ranges(self._chain, seed=seed)
        self._weight_records = [
            f"{species}/{name}"
            for species, sampling in chains.partial_reads(self._chain).items()
            if sampling.weighted
            for name in sampling.weights
        ]
        stacks = chains.stacks_first(self._chain)
        self._apply_chain: Callable[..., Sample | Frame | Dropped] = chains.prepare
        if stacks:
            self._apply_chain = partial(chains.stacked, borrow=remote)
        self._borrows = stacks and remote
        if self._borrows:
            keep_freed_memory()  # for the converted fields of the next iteration
        self._window_outputs: set[str] = set()  # if the time window is the last stage
        if stacks and not chains.after_window(self._chain):
            self._window_outputs = set(chains.output_shapes(self._chain))
        self._copies: dict[int, CopiedBoxes] = {}  # iterations waiting for secondary streams
        self._deferred_error: BillowError | None = None  # for the next `poll`

    def open(self, stream: str, contact: Contact) -> Admission:
        """Clear the buffer and connect to a stream; see `StreamCursor.open`."""
        self._copies.clear()
        self._deferred_error = None
        return self.cursor.open(stream, contact)

    def poll(self) -> PollResult | None:
        """Return the next iteration's metadata, a change of state, or None if neither."""
        error = self._deferred_error
        if error is not None:
            self._deferred_error = None
            raise error
        polled = self.cursor.poll()
        if polled is not None and polled.iteration is not None:
            missing = chains.missing_records(self._chain, polled.iteration.records)
            polled.iteration.usable = not missing
        return polled

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable when `poll` may find something, if any does."""
        return self.cursor.fileno()

    def transform(self, request: TransformRequest) -> tuple[Any, ...]:
        """Read and transform boxes of the iteration that `poll` found.

        Returns:
            A `TransformResult`, a list of samples for each of the request's `groups`, and the
            slots. See `packing`.
        """
        arrival = self._held(request.iteration)
        result = TransformResult(iteration=request.iteration)
        records = chains.records_to_read(self._chain, arrival.offers())
        if request.planes:
            result.plane_sums, result.read_bytes = sum_planes(arrival, request.planes, records)
        copied = self._read(arrival, request, records, result)
        with scans.once_for(copied.arrays() if self._borrows else ()):
            values = self._make_samples(copied, request, result)
        if request.poll_next:
            try:
                result.next_poll = self.poll()
                result.polled = True
            except BillowError as e:
                self._deferred_error = e  # the samples are still valid
        return values

    def poll_and_transform(
        self, slots: int = 0, share: Share | None = None
    ) -> tuple[Any, ...] | None:
        """Poll, and transform boxes without an assignment; see `leases`.

        The driver decides later if the samples are for validation.

        Args:
            slots: See `TransformRequest`.
            share: Selects the boxes. Without it, all are taken, and every server gets a list.

        Returns:
            None if `poll` does. Otherwise the values of `transform`, the first of which is wrapped
            in the `PollResult`, and None for each unused list. An iteration that would need more
            lists than the share has is only polled.
        """
        polled = self.poll()
        if polled is None:
            return None
        lists = len(self._groups) if share is None else share.lists
        info = polled.iteration
        request = None if info is None else self._own_request(info, slots, share)
        if request is None or len(request.groups) > lists:
            return (polled, *([] for _ in range(lists + slots)))
        polled.transformed, *payloads = self.transform(request)
        return (polled, *payloads, *[None] * (lists - len(request.groups)))

    def _own_request(
        self, info: IterationInfo, slots: int, share: Share | None
    ) -> TransformRequest:
        stream = self.cursor.stream
        shards = partition.shards_of(stream, info.number, info.boxes, self._shards)
        boxes = info.boxes
        groups: Sequence[int] = range(len(self._groups))
        if share is not None:
            boxes = share.assignment.deal(boxes, share.hosts, iteration=info.number)[self.name]
            groups = self._groups.groups_for((box.index for box in boxes), shards) or [0]
        return TransformRequest(
            iteration=info.number, boxes=boxes, shards=shards, groups=groups, slots=slots
        )

    def copy_boxes(self, request: TransformRequest, pending: Collection[int]) -> ReadResult:
        """Buffer boxes of the iteration that `poll` found, with those needed records that it has.

        Iterations that are no longer `pending` in the driver leave the buffer.
        """
        arrival = self._held(request.iteration)
        self._copies = {n: copied for n, copied in self._copies.items() if n in pending}
        result = ReadResult(iteration=request.iteration)
        records = chains.offered_records(self._chain, arrival.offers())
        copied = self._read(arrival, request, records, result)
        if request.boxes:
            self._copies[request.iteration] = copied
        return result

    def transform_copied(
        self, request: TransformRequest, secondary: Sequence[Frame | Dropped]
    ) -> tuple[Any, ...]:
        """Join all buffered boxes of an iteration with their secondary frames, and transform them.

        Returns:
            The same values as `transform`.
        """
        copied = self._copies.pop(request.iteration)
        joined = dataclasses.replace(copied, frames=merge_iteration(copied.frames, secondary))
        return self._make_samples(joined, request, TransformResult(iteration=request.iteration))

    def close(self) -> None:
        """Disconnect from the stream."""
        self.cursor.close()

    # ------------------------------------------------------------ reading

    def _held(self, iteration: int) -> Arrival:
        arrival = self.cursor.arrival
        assert arrival is not None, "no iteration is held; poll first"
        assert arrival.iteration == iteration, (arrival.iteration, iteration)
        return arrival

    def _examine(
        self, arrival: Arrival, boxes: Sequence[Box], records: Sequence[str], result: ReadResult
    ) -> None:
        """Read boxes only for their evidence, and hold one at a time."""
        for box in boxes:
            try:
                (frame,) = arrival.read([box], records)
            except StreamError, DataError:  # the main read hits the same error and reports it
                return
            result.read_bytes += transferred_bytes([frame])
            if isinstance(frame, Frame):
                self._add_unused(frame, result)

    def _add_unused(self, frame: Frame, result: ReadResult) -> None:
        """Add the evidence of a part of the domain that gives no sample."""
        prepared = chains.prepare(self._chains.of(frame), frame, seed=self._seed)
        if not isinstance(prepared, Dropped) and (found := self._assumptions.evidence(prepared)):
            result.evidence.append(found)

    def _read(
        self,
        arrival: Arrival,
        request: TransformRequest,
        records: Sequence[str],
        result: ReadResult,
    ) -> CopiedBoxes:
        """Copy the boxes that the chain selects, release the iteration, and fill in `result`."""
        self._examine(arrival, request.examined, records, result)
        began = time.monotonic()
        bytes_before = self.cursor.bytes_read()
        stream = self.cursor.stream
        selected = []
        dropped = []
        for box in request.boxes:
            if chains.selects_box(self._chain, box):
                selected.append(box)
            else:
                key = Key(stream, result.iteration, box.index)
                dropped.append(Dropped(key=key, by=BY_CHOICE, reason="not selected"))

        surveyed: Sequence[Frame] = ()
        if self._survey is not None:
            untiled = arrival.source if isinstance(arrival, TiledArrival) else arrival
            surveyed = self._survey.look(untiled)
        draw, weights = self._checked_draw(arrival, selected)
        unbounded = any(not box.axes or "r" in box.axes for box in selected)
        if unbounded and any("/position" in record for record in records):
            draw = None  # such a box spans its particles, so all of them are needed

        frames, failure = self.cursor.read(selected, records, draw)
        lost = []
        if failure:
            lost = [(Key(stream, result.iteration, box.index), failure) for box in selected]

        # The reader also counts the positions that it scanned to assign particles to boxes.
        counted = int(self.cursor.bytes_read() - bytes_before)
        result.read_s = time.monotonic() - began
        result.read_bytes += max(counted, transferred_bytes([*frames, *surveyed, *weights]))
        if self._survey is not None:
            result.events = self._survey.events()
        return CopiedBoxes(list(frames), dropped, lost)

    def _checked_draw(
        self, arrival: Arrival, boxes: Sequence[Box]
    ) -> tuple[Draw | None, list[Frame | Dropped]]:
        """Return the ranges that are safe to use, and the weights that were read to decide."""
        records = [record for record in self._weight_records if record in arrival.offers()]
        if self._draw is None or not records or not boxes:
            return self._draw, []
        try:
            weights = arrival.read(boxes, records)
        except StreamError, DataError:  # the main read hits the same error and reports it
            return None, []
        return chains.except_unequal(self._draw, weights), weights

    # ------------------------------------------------------------ computing

    def _make_samples(
        self, copied: CopiedBoxes, request: TransformRequest, result: TransformResult
    ) -> tuple[Any, ...]:
        """Apply the chain, fill in `result`, and return the values of `transform`."""
        began = time.monotonic()
        result.dropped += copied.dropped
        result.lost = copied.lost
        result.groups = request.groups
        packs: Packs = [[] for _ in request.groups]
        by_group = dict(zip(request.groups, packs, strict=True))
        copied.frames.reverse()
        while copied.frames:
            frame = copied.frames.pop()  # frees its memory for the result of the next one
            if isinstance(frame, Dropped):
                result.dropped.append(frame)
                continue
            if result.description is None:
                result.description = self._describer.describe(frame)
                result.parameters = frame.parameters
                result.fingerprint = frame.box.index, _checksum(frame)
            if request.read_only:
                break
            made = self._apply_chain(self._chains.of(frame), frame, seed=self._seed)
            if isinstance(made, Dropped):
                result.dropped.append(made)
                continue
            result.add(made, self._chain, None if request.held_out else self._normaliser)
            is_for_replay = isinstance(made, Sample) and not request.held_out
            if is_for_replay or (self._divides_frames and request.shards):
                by_group[self._groups.group_for(made.box.index, request.shards)].append(made)
            else:
                packs[-1].append(made)
        if self._describes:
            fields = chains.field_arrays(self._chain)
            result.sketches = sketches.joined(
                sketches.sketch(made, fields) for group in packs for made in group
            )
        if self._assumptions.needs_values:
            found = (self._assumptions.evidence(made) for group in packs for made in group)
            result.evidence += [one for one in found if one is not None]
        if self._divides_frames:
            result.outline = Outline.of(
                [f for group in packs for f in group if isinstance(f, Frame)]
            )
        repeated = packing.repeated_arrays(self._chain)
        measured = partial(self._needs_moments, held_out=request.held_out)
        values = packing.pack(result, packs, request.slots, measured, repeated)
        result.compute_s = time.monotonic() - began
        return values

    def _needs_moments(self, name: str, array: Array, *, held_out: bool) -> bool:
        """Return whether the driver needs an array's moments, for a time window or a score."""
        outputs = set(chains.output_shapes(self._chain)) if held_out else self._window_outputs
        if not name.startswith(STACKED):  # a stacked array can become part of any output
            outputs = outputs & {name}
        return any(by_channel(self._normaliser, output, array.ndim) for output in outputs)


def _checksum(frame: Frame) -> int:
    """Return the CRC-32 of evenly spread values of each array."""
    crc = 0
    for array in frame.arrays.values():
        step = array.size // CHECKED_VALUES | 1
        crc = zlib.crc32(array.flat[::step].tobytes(), crc)
    return crc


def merge_iteration(
    frames: Sequence[Frame | Dropped], secondary: Sequence[Frame | Dropped]
) -> list[Frame | Dropped]:
    """Add the records of the secondary frames to those of their box. Its own take precedence.

    The result for a box is `Dropped` if any of its frames is.
    """
    merged = {frame.key.box: frame for frame in frames}
    for other in secondary:
        frame = merged.get(other.key.box)
        if not isinstance(frame, Frame):
            continue
        if isinstance(other, Dropped):
            merged[other.key.box] = dataclasses.replace(other, key=frame.key)
            continue
        merged[other.key.box] = dataclasses.replace(
            frame,
            arrays={**other.arrays, **frame.arrays},
            units={**other.units, **frame.units},
            particles={**other.particles, **frame.particles},
            dimensions={**other.dimensions, **frame.dimensions},
            interval=other.interval or frame.interval,
        )
    return list(merged.values())
