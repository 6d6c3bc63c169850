"""The released ingest classes, whose methods take and return dictionaries.

Each is a subclass that adds the released methods, so the current driver can use it as it is.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

from workflow.compat.adapters.box_matching import BufferedIteration, frames_for, match_boxes
from workflow.ingest import chain as chains
from workflow.ingest.actors.cursor import MakeReader, StreamCursor, transferred_bytes
from workflow.ingest.actors.secondary_actor import SecondaryStreamActor, following
from workflow.ingest.actors.transform_actor import TransformActor
from workflow.ingest.messages import (
    Admission,
    IterationInfo,
    JournalEvent,
    PollResult,
    ReadResult,
    TransformRequest,
    TransformResult,
)
from workflow.ingest.moments import Moments
from workflow.ingest.sample_table import SampleTable
from workflow.ingest.scheduling import readers
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.ingest.scheduling.in_flight import Hosts, InFlight
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.ingest.scheduling.readers import ReaderState
from workflow.ingest.scheduling.stream_join import SecondaryStream, StreamJoin
from workflow.protocols import Arrival, Normaliser, Transform
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ConcatRefs
from workflow.scoring.fingerprints import UNKNOWN
from workflow.state.journal import Journal
from workflow.streams.openpmd.iteration import MainOutput
from workflow.streams.sst.contact import Contact
from workflow.types import Box, Dropped, Frame, Key

Fields = dict[str, Any]

METHODS = {  # of a transform actor
    "look": "poll",
    "take": "transform",
    "look_and_take": "poll_and_transform",
    "copy": "copy_boxes",
    "make": "transform_copied",
}


class Inlet(StreamCursor):
    """A `StreamCursor` with the released `open` and `look`."""

    def open(self, stream: str, contact: Contact) -> Any:
        began = time.monotonic()
        while super().open(stream, contact) is Admission.PENDING:
            pass
        return {"name": self._name, "opened_s": time.monotonic() - began}

    def look(self) -> Fields | None:
        return _from_poll(self.poll(), self)


class Transit(TransformActor):
    """A `TransformActor` with the released methods."""

    def __init__(
        self,
        *,
        name: str,
        make_reader: MakeReader,
        chain: Sequence[Transform],
        normaliser: Normaliser | None,
        seed: int,
        shards: int,
        survey: Any = None,
    ) -> None:
        super().__init__(
            name=name,
            make_reader=make_reader,
            chain=chain,
            normaliser=normaliser,
            seed=seed,
            shards=shards,
            survey=None if survey is None else _Survey(survey),
        )

    def open(self, stream: str, contact: Contact) -> Any:
        began = time.monotonic()
        while super().open(stream, contact) is Admission.PENDING:
            pass
        return {"name": self.name, "opened_s": time.monotonic() - began}

    def look(self) -> Fields | None:
        return _from_poll(self.poll(), self._cursor)

    def take(
        self,
        iteration: int,
        boxes: Sequence[Box],
        shards: Mapping[int, int],
        held_out: bool,
        on: bool = False,
    ) -> tuple[Any, ...]:
        request = TransformRequest(
            iteration=iteration,
            boxes=boxes,
            shards=shards,
            groups=self._lists(),
            held_out=held_out,
            poll_next=on,
        )
        result, *packs = self.transform(request)
        return (_from_transform(result, self._cursor), *packs)

    def look_and_take(self) -> tuple[Any, ...] | None:
        values = self.poll_and_transform()
        return values and (_from_poll(values[0], self._cursor), *values[1:], [])

    def _lists(self) -> range:
        """Number the released results: one list per shard, and one of validation samples."""
        return range(len(self._groups) + 1)

    def copy(self, iteration: int, boxes: Sequence[Box], waiting: Collection[int]) -> Fields:
        return _from_read(self.copy_boxes(iteration, boxes, waiting))

    def make(
        self,
        iteration: int,
        shards: Mapping[int, int],
        held_out: bool,
        partners: Sequence[Frame | Dropped],
    ) -> tuple[Any, ...]:
        request = TransformRequest(
            iteration=iteration, boxes=(), shards=shards, groups=self._lists(), held_out=held_out
        )
        result, *packs = self.transform_copied(request, partners)
        return (_from_transform(result, self._cursor), *packs)


class _Survey:
    """A released survey, whose `events` were called `told`."""

    def __init__(self, survey: Any) -> None:
        self._survey = survey

    def look(self, arrival: Arrival) -> Sequence[Frame]:
        return list(self._survey.look(arrival))

    def events(self) -> Sequence[JournalEvent]:
        return list(self._survey.told())


class Handout(SecondaryStreamActor):
    """A `SecondaryStreamActor` with the released methods, whose readers need only `read`."""

    def open(self, stream: str, contact: Contact) -> Any:
        began = time.monotonic()
        self._copies: dict[int, BufferedIteration] = {}
        while super().open(stream, contact) is Admission.PENDING:
            pass
        return {"name": self._cursor._name, "opened_s": time.monotonic() - began}

    def look(self, keep: bool) -> Fields | None:
        return _from_poll(self.poll(keep), self._cursor)

    def poll(self, keep: bool, main_at: float = -1) -> PollResult | None:
        if keep and (held := self._cursor.arrival) is not None:
            self._copies[held.iteration] = self._copy(held, held.boxes, ())
            self._copies = dict([*self._copies.items()][-self._window :])
        return super().poll(False, main_at)

    def read_boxes(
        self, iteration: int, main: MainOutput, assigned: Sequence[Sequence[Box]]
    ) -> tuple[Any, ...]:
        read, *packs = self.hand_out(iteration, main.records, len(main.boxes), assigned)
        result = ReadResult(iteration=iteration, read_s=read["read_s"], read_bytes=read["bytes"])
        return (result, *packs)

    def hand_out(
        self, iteration: int, offered: Sequence[str], boxes: int, dealt: Sequence[Sequence[Box]]
    ) -> tuple[Any, ...]:
        began, size, held = time.monotonic(), 0, self._cursor.arrival
        wanted = [box for own in dealt for box in own if chains.selects_box(self._chain, box)]
        if held is not None and held.iteration == iteration:
            matches = match_boxes(wanted, held.boxes, boxes)
            copied = self._copy(held, tuple(dict.fromkeys(matches.values())), offered)
            size = transferred_bytes(copied.frames)
        else:
            copied = self._copies[iteration]
            matches = match_boxes(wanted, copied.boxes, boxes)
        self._copies = {n: self._copies[n] for n in following([*self._copies], iteration)}
        frames = frames_for(wanted, matches, copied, self._cursor.reader.name, iteration)
        packs = [[frames[box.index] for box in own if box.index in frames] for own in dealt]
        return ({"bytes": size, "read_s": time.monotonic() - began}, *packs)

    def _copy(
        self, held: Arrival, boxes: tuple[Box, ...], offered: Sequence[str]
    ) -> BufferedIteration:
        in_main = chains.offered_records(self._chain, offered)
        used = chains.offered_records(self._chain, held.offers())
        records = [record for record in used if record not in in_main]
        return BufferedIteration(boxes, *self._cursor.read(boxes, records))


@dataclass
class Iteration(InFlightIteration):
    """An `InFlightIteration` that is given the moments of its samples by key."""

    moments: Mapping[Key, Moments] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.tables = [_to_table([*self.made], self.moments)]


class UnderWay(InFlight):
    """An `InFlight` that takes the dictionaries of `Transit`."""

    def deal(self, answer: Mapping[str, Any], readers: Hosts) -> InFlightIteration:
        return self.assign(_to_info(answer), readers)

    def share(
        self, answer: Mapping[str, Any], reader: str, readers: Hosts
    ) -> tuple[Sequence[Box], Mapping[int, int], bool]:
        request = self.request_for(_to_info(answer), reader, readers)
        return request.boxes, request.shards, request.held_out

    def has_copied(self, reader: str, receipt: Mapping[str, Any]) -> None:
        result = ReadResult(
            iteration=receipt["iteration"], read_s=receipt["read_s"], read_bytes=receipt["bytes"]
        )
        self.record_copied(reader, result)

    def took(self, reader: str, receipt: Mapping[str, Any], payloads: tuple[Any, ...]) -> None:
        result = TransformResult(
            iteration=receipt["iteration"],
            read_s=receipt["read_s"],
            read_bytes=receipt["bytes"],
            made=_to_table(receipt["made"], receipt["moments"]),
            dropped=receipt["dropped"],
            lost=receipt["lost"],
            kept_bytes=receipt["kept"],
            compute_s=receipt["compute_s"],
        )
        self.record_transformed(reader, result, dict(enumerate(payloads)))

    def took_all(
        self, reader: str, host: str | None, answer: Mapping[str, Any], payloads: tuple[Any, ...]
    ) -> None:
        if self.is_new(answer["iteration"]):
            self.deal(answer, {reader: host})
            self.took(reader, answer["receipt"], payloads)


class Matching(StreamJoin):
    """A `StreamJoin` that switches its `InFlight` to joining, and has the released `due`."""

    def __init__(
        self,
        driver: DriverContext,
        under_way: InFlight,
        partners: Sequence[SecondaryStream],
        *,
        silent_s: float,
        open_deadline_s: float,
    ) -> None:
        super().__init__(
            driver, under_way, partners, timeout_s=silent_s, open_deadline_s=open_deadline_s
        )
        under_way.joins_streams = bool(partners)

    def due(self, reader: str) -> tuple[Any, ...] | None:
        """Return the arguments of `Transit.make`, or None."""
        iteration = self.oldest_joined(reader)
        if iteration is None:
            return None
        frames = ConcatRefs(iteration.secondary_frames_for(reader))
        return iteration.number, iteration.shards, iteration.held_out, frames


class Intake(IngestCoordinator):
    """An `IngestCoordinator` whose parts have their released methods."""

    @wraps(IngestCoordinator.__init__)  # type: ignore[misc]
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # Other parts already refer to these two, and their subclasses add no state.
        self.in_flight.__class__ = UnderWay
        self.stream_join.__class__ = Matching


def note_seen(journal: Journal, receipt: Mapping[str, Any]) -> None:
    """Like `readers.log_survey`, for a result of `Transit`."""
    readers.log_survey(journal, ReadResult(iteration=-1, events=receipt.get("seen", ())))


def taking(there: Iterable[ReaderState], *more: str) -> bool:
    """Like `readers.any_processing`, for the released method names as well."""
    current = [METHODS.get(method, method) for method in more]
    return readers.any_processing(there, "take", "copy", *more, *current)


def ask_for_data(there: Iterable[ReaderState], *, begun: bool) -> bool:
    """Like `readers.any_requesting`, for the released method names as well."""
    there = list(there)
    return readers.any_requesting(there, begun=begun) or taking(there)


def _from_poll(polled: PollResult | None, cursor: StreamCursor) -> Fields | None:
    if polled is None:
        return None
    info = polled.iteration
    if info is None:
        return {"state": polled.state.value, "stats": dict(cursor.reader.stats())}
    fields: Fields = {
        "state": polled.state.value,
        "iteration": info.number,
        "time_s": info.time_s,
        "boxes": info.boxes,
        "offers": info.records,
        "bytes": info.size_bytes,
    }
    if polled.transformed is not None:
        fields["receipt"] = _from_transform(polled.transformed, cursor)
    return fields


def _from_read(result: ReadResult) -> Fields:
    return {
        "iteration": result.iteration,
        "read_s": result.read_s,
        "bytes": result.read_bytes,
        "seen": result.events,
    }


def _from_transform(result: TransformResult, cursor: StreamCursor) -> Fields:
    keys = [Key(cursor.reader.name, result.iteration, box) for box in result.made.boxes]
    fields = _from_read(result) | {
        "made": keys,
        "dropped": result.dropped,
        "lost": result.lost,
        "moments": dict(zip(keys, result.made.moments, strict=False)),
        "kept": result.kept_bytes,
        "compute_s": result.compute_s,
        "stats": dict(cursor.reader.stats()),
    }
    if result.polled:
        fields["next"] = _from_poll(result.next_poll, cursor)
    return fields


def _to_table(keys: Sequence[Key], moments: Mapping[Key, Moments]) -> SampleTable:
    measured = [moments[key] for key in keys if moments.get(key) is not None]
    return SampleTable([key.box for key in keys], [UNKNOWN] * len(keys), measured)


def _to_info(fields: Mapping[str, Any]) -> IterationInfo:
    """Return the metadata of an iteration. Its number was also its position."""
    return IterationInfo(
        number=fields["iteration"],
        position=fields["iteration"],
        time_s=fields["time_s"],
        boxes=fields["boxes"],
        records=fields["offers"],
        size_bytes=fields["bytes"],
    )
