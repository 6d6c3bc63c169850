"""Turn the files or ADIOS2 steps of a source into one sequence of iterations."""

from __future__ import annotations

import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress

from workflow.data.contract.units import same_unit
from workflow.errors import ConfigError, DataError
from workflow.streams.layouts.decoding import unit_label
from workflow.streams.layouts.numbering import MAX_LISTED, Numbering, Position, Stamp
from workflow.streams.layouts.outputs import Output, Outputs, Segment, expand
from workflow.streams.layouts.points import EdgeCache
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.step import DeclaredStep
from workflow.streams.layouts.store import FileStore, KeptArray, LastingStore, Store
from workflow.streams.layouts.times import is_date
from workflow.streams.layouts.unwritten import Unwritten
from workflow.streams.openpmd.step import StreamWarnings


class OutputSequence:
    """Queues the outputs of one store at a time. See `Numbering` for the arguments."""

    def __init__(
        self,
        layout: SourceLayout,
        notices: StreamWarnings,
        *,
        validate_every: int,
        live: bool = False,
    ) -> None:
        self.layout = layout
        dimensions, strided, is_dated = layout.expectations()
        self._dimensions = dict(dimensions)  # of each field: the model's, or else its first
        self._numbering = Numbering(
            notices, validate_every=validate_every, live=live, strided=strided, is_dated=is_dated
        )
        self._units: dict[str, str] = {}  # the first that each array has stated
        self._kept: dict[str, KeptArray] = {}
        self._edges: dict[str, EdgeCache] = defaultdict(EdgeCache)
        self._waiting: deque[tuple[Segment, range]] = deque()
        self._ordinals: Counter[int] = Counter()  # outputs so far, by trajectory
        self._count = self._first_member = self._members = 0
        self._has_members = self._interleaved = False
        self._number: int | None = None
        self._unwritten: Unwritten | None = None  # of the current store, if it is a file
        self._doubtful: set[tuple[int, int]] = set()  # outputs that a solver may not have finished
        self._latest: tuple[Segment, DeclaredStep] | None = None

    def __len__(self) -> int:
        return sum(len(times) for _, times in self._waiting)

    def __bool__(self) -> bool:
        return bool(self._waiting)

    @property
    def has_begun(self) -> bool:
        """Whether any store so far had an output."""
        return bool(self._count or self._waiting)

    def load(
        self,
        store: Store,
        *,
        alone: bool,
        new_file: bool = True,
        number: int | None = None,
        step: int | None = None,
    ) -> None:
        """Replace the queue by the outputs of a store. It stays empty if that has only static data.

        Args:
            store: The next file or ADIOS2 step.
            alone: It is the source's only store.
            new_file: It is not a later step of the previous store's file.
            number: The number in the name of its file.
            step: The number of earlier steps of a live stream, which may not have been seen.

        Raises:
            DataError: The arrays do not match the layout.
            ConfigError: One has another unit than in earlier files.
        """
        layout, separate = self.layout, self.layout.files == "trajectories"
        self._waiting.clear()
        if separate and new_file and not alone:
            self._first_member, self._members = self._first_member + self._members, 0
            self._kept.clear()
        self._interleaved = not alone and not (separate and layout.has_axis("time"))
        joined = LastingStore(store, layout.lasting(), self._kept) if self._interleaved else store
        self.outputs = Outputs(joined, layout, self._dimensions)
        self._unwritten = Unwritten(self.outputs, store) if isinstance(store, FileStore) else None
        self._doubtful = set()
        if not self.outputs.has_data():
            return
        segments = self.outputs.segments()
        if new_file:
            self._check_units(segments)
        self._members = max((segment.member + 1 for segment in segments), default=0)
        self._has_members |= self._members > 1 or (separate and not alone)
        self._waiting.extend((segment, segment.times) for segment in segments if segment.times)
        in_name = not separate and not layout.has_axis("time") and len(segments) == self._members
        self._number = number if in_name else None
        if step is not None and self._members:
            self._count = step * len(self)
            self._ordinals = Counter(
                dict.fromkeys(range(self._members), self._count // self._members)
            )

    def _check_units(self, segments: list[Segment]) -> None:
        segment = next((segment for segment in segments if segment.times), None)
        if segment is None:
            return
        for spec in (*self.layout.arrays(), *self.layout.parameters.values()):
            name = expand(spec.array, segment.names)
            attributes = self.outputs.attributes_of(name)
            unit = unit_label(attributes)
            if not unit or is_date(attributes):  # files may count from different dates
                continue
            first = self._units.setdefault(spec.array, unit)
            if not same_unit(unit, first):
                raise ConfigError(
                    f"'{name}' has the unit {unit}, but earlier files have {first}. Convert the "
                    "files to one unit, or read only those that agree."
                )

    def keep(self, start: int, stop: int) -> None:
        """Keep only this part of the queue."""
        waiting, self._waiting = self._waiting, deque()
        for segment, times in waiting:
            if part := times[max(start, 0) : max(stop, 0)]:
                self._waiting.append((segment, part))
            start, stop = start - len(times), stop - len(times)

    def drop_unwritten(self) -> int:
        """Remove the outputs at the end of each trajectory that were never written; count them."""
        has_room = self.layout.has_axis("time") or self.layout.has_axis("trajectory")
        if self._unwritten is None or not has_room or self.layout.placeholders - {"trajectory"}:
            return 0
        before, segments = len(self), [segment for segment, _ in self._waiting]
        self._waiting.clear()
        for segment in segments:
            if times := self._unwritten.written_times(segment):
                self._waiting.append((segment, times))
            if 1 < len(times) < len(segment.times):
                self._doubtful.add((segment.member, times[-1]))
        return before - len(self)

    def doubt_last(self) -> None:
        """Check the last output of the queue before it is taken, as its writer was interrupted."""
        if self._waiting:
            segment, times = self._waiting[-1]
            self._doubtful.add((segment.member, times[-1]))

    def count_unchanged(self, glimpses: Sequence[int]) -> int:
        """Return how many outputs of the queue precede those that no longer have these glimpses."""
        count = min(len(self), len(glimpses))
        while count and self._has_changed(count - 1, glimpses[count - 1]):
            count -= 1
        return count

    def _has_changed(self, index: int, earlier: int) -> bool:
        return bool(earlier) and self.glimpse(index) not in (0, earlier)

    def glimpse(self, index: int) -> int:
        """Return a checksum of some values of an output in the queue; 0 if it is unreadable."""
        for segment, times in self._waiting:
            if index < len(times):
                with suppress(DataError):
                    return zlib.crc32(Output(self.outputs, segment, times[index]).glimpse())
                break
            index -= len(times)
        return 0

    def go_back(self, count: int) -> None:
        """Give the outputs of a single trajectory after so many the numbers that they had."""
        if not (self.layout.time or "time" in self.layout.placeholders):  # else their times do so
            self._count = self._ordinals[0] = count

    def next(self) -> DeclaredStep:
        """Take the first output of the queue.

        Raises:
            DataError: It does not match the layout, or was not written in full.
        """
        segment = self._waiting[0][0]
        output, at = self._take()
        stamp = self._numbering.stamp(output, at)
        if unwritten := self._unwritten:
            time = output.index["time"]
            if unwritten.is_gap(segment, time):
                raise DataError(f"output {stamp.iteration} was never written.")
            if (segment.member, time) in self._doubtful and unwritten.is_incomplete(segment, time):
                raise DataError(f"output {stamp.iteration} seems to be written only in part.")
        if self._latest is not None and self._latest[0] is segment and not self.layout.points:
            return self._latest[1].at(output, stamp)
        self._latest = segment, DeclaredStep(output, stamp, self._edges)
        return self._latest[1]

    def skip(self) -> tuple[list[int], list[Stamp]]:
        """Empty the queue. Return the iteration numbers of its outputs, and the first stamps."""
        stamped = min(len(self), MAX_LISTED - self._count) if self._has_members else len(self)
        stamps = [self._numbering.stamp(*self._take()) for _ in range(stamped)]
        first, self._count = self._count, self._count + len(self)
        self._waiting.clear()
        return [*(stamp.iteration for stamp in stamps), *range(first, self._count)], stamps

    def _take(self) -> tuple[Output, Position]:
        segment, times = self._waiting.popleft()
        if len(times) > 1:
            self._waiting.appendleft((segment, times[1:]))
        member = self._first_member + segment.member
        running = range(self._first_member, self._first_member + self._members)
        at = Position(
            count=self._count,
            ordinal=self._ordinals[member],
            number=self._number,
            member=member if self._has_members else None,
            running=tuple(running) if self._interleaved else (member,),
        )
        self._count += 1
        self._ordinals[member] += 1
        return Output(self.outputs, segment, times[0]), at
