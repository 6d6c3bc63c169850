"""An actor's position in a stream, with at most one iteration held open."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from workflow import streams
from workflow.data.abilities.source_abilities import member_of
from workflow.data.arrays.ranges import Draw
from workflow.data.progressions import Progressions
from workflow.data.protocols import Arrival, StreamReader, Transform
from workflow.data.tiles import Tiles, tiled
from workflow.data.types import Box, Dropped, Frame, StreamState
from workflow.errors import DataError, StreamError
from workflow.ingest.intervals import OutputIntervals
from workflow.ingest.messages import Admission, IterationInfo, PollResult
from workflow.streams.openpmd.shared_boxes import SharedBoxes
from workflow.streams.openpmd.step import StreamWarnings, take_warnings
from workflow.streams.readers.proxy import ProxyReader
from workflow.streams.sst.contact import Contact

log = logging.getLogger(__name__)

ADMISSION_S = 0.1  # for which one call of `open` waits for the writer

MakeReader = Callable[[str, Contact], StreamReader]


def open_stream(
    name: str, contact: Contact, *, engine: str, foreign: bool, **options: Any
) -> StreamReader:
    """Open a stream in the process that will read it. See `open_reader` for the options.

    Billow's producers wait for their initial readers and admit them at once. External writers and
    late connections may take long, and killing a reader meanwhile must not harm the writer, so
    those connections are held in a subprocess.
    """
    return streams.open_reader(
        engine,
        Path(contact.path),
        contact=contact if contact.text else None,
        name=name,
        apart=engine == "sst" and (foreign or contact.late),
        admission="polled",
        **options,
    )


class StreamCursor:
    """Opens a stream, and holds each iteration open from `poll` until `read`.

    Args:
        name: Name of the actor, for log messages.
        make_reader: Opens the stream, given its name and its contact.
        tiles: Number of tiles per axis, to use instead of the writer's boxes.
        chain: The transforms, which determine whether frames need their `interval`.

    Attributes:
        arrival: The iteration that is held open, if any.
        intervals: Those between the iterations so far.
    """

    def __init__(
        self,
        name: str,
        make_reader: MakeReader | None,
        tiles: Tiles | None = None,
        chain: Sequence[Transform] = (),
    ) -> None:
        self.intervals = OutputIntervals(chain)
        self.stream = ""
        self._name = name
        self._make_reader = make_reader
        self._tiles = tiles
        self._reader: StreamReader | None = None
        self._joining: tuple[str, Contact] | None = None  # while the reader waits for admission
        self.arrival: Arrival | None = None
        self._reported_state: StreamState | None = None
        self._numbers = Progressions()  # of the iterations seen
        self._repeats: Counter[int] = Counter()  # by iteration number
        self._is_repeat = self._follows_repeat = False  # of the latest iteration
        self._boxes_seen = 0
        self._layout: tuple[Sequence[Box], SharedBoxes] = (), SharedBoxes()  # of the last iteration
        self._has_grid: set[bool] = set()  # over the tiled iterations so far
        self._warnings = StreamWarnings("source.tiles")
        self._empty_since: float | None = None  # time.monotonic() of the first fruitless poll

    @property
    def reader(self) -> StreamReader:
        assert self._reader is not None, "the stream is not open"
        return self._reader

    def open(self, stream: str, contact: Contact) -> Admission:
        """Connect to a stream, after closing the previous one.

        Raises:
            StreamBroken: The writer is gone.
            StreamTimeout: The writer did not respond in time.
        """
        if self._joining != (stream, contact):
            self._connect(stream, contact)
        self._joining = None
        if isinstance(self._reader, ProxyReader) and not self._reader.is_admitted(ADMISSION_S):
            self._joining = stream, contact
            return Admission.PENDING
        return Admission.GRANTED

    def _connect(self, stream: str, contact: Contact) -> None:
        self.close()
        assert self._make_reader is not None
        self._reader = self._make_reader(stream, contact)
        self._reported_state = None
        self._numbers = Progressions()
        self._repeats = Counter()
        self._boxes_seen = 0

    def poll(self) -> PollResult | None:
        """Return the held or next iteration's metadata, a change of state, or None if neither."""
        idle_s = self._advance() if self.arrival is None else 0.0
        state = self.reader.state()
        if self.arrival is None and state is self._reported_state:
            return None
        self._reported_state = state
        if self.arrival is None:
            return PollResult(state=state, boxes_seen=self._boxes_seen, warnings=take_warnings())
        return PollResult(
            state=StreamState.RUNNING,
            iteration=self._describe(self.arrival),
            idle_s=idle_s,
            boxes_seen=self._boxes_seen,
            warnings=take_warnings(),
        )

    def fileno(self) -> int | None:
        """See `ProxyReader.fileno`. Other readers have to be polled."""
        return self._reader.fileno() if isinstance(self._reader, ProxyReader) else None

    def _advance(self) -> float:
        """Hold the next iteration if there is one. Return the seconds for which there was none."""
        now = time.monotonic()
        written = self.reader.poll()
        empty_since = self._empty_since or now
        if written is None:
            self._empty_since = empty_since
            return 0.0
        self._empty_since = None
        self.hold(self.reader.name, written)
        return now - empty_since

    def hold(self, stream: str, written: Arrival) -> None:
        """Make an open iteration of a stream the `arrival`."""
        self.stream = stream
        self.arrival = written  # so that it stays held if it cannot be tiled
        arrival = self.arrival = tiled(written, self._tiles)
        self._check_tiles(arrival)
        self.intervals.note(arrival)
        self._follows_repeat = self._is_repeat
        self._is_repeat = arrival.iteration in self._numbers
        if self._is_repeat:
            self._repeats[arrival.iteration] += 1
        self._numbers.add(arrival.iteration)
        self._boxes_seen += len(arrival.boxes)

    def bytes_read(self) -> float:
        return self._reader.stats().get("bytes_read", 0) if self._reader else 0

    def _describe(self, arrival: Arrival) -> IterationInfo:
        stats = self.reader.stats()
        position = stats.get("position")
        last_step = int(stats.get("step", -1))
        first_step = max(0, last_step - int(stats.get("empty_steps", 0)))
        boxes = arrival.boxes if isinstance(arrival.boxes, tuple) else tuple(arrival.boxes)
        if boxes is not self._layout[0]:
            self._layout = boxes, boxes if isinstance(boxes, SharedBoxes) else SharedBoxes(boxes)
        return IterationInfo(
            number=arrival.iteration,
            time_s=arrival.time_s,
            boxes=self._layout[1],
            records=arrival.offers(),
            size_bytes=arrival.size(),
            member=member_of(arrival),
            position=None if position is None else int(position),
            occurrence=1 + self._repeats[arrival.iteration],
            steps=range(first_step, last_step + 1),
            following=int(stats.get("following", 0)),
        )

    def _check_tiles(self, arrival: Arrival) -> None:
        self._has_grid.update(box.domain is not None for box in arrival.boxes[:1] if box.tile)
        if len(self._has_grid) > 1:
            self._warnings.warn(
                "mixed",
                "only some outputs have a mesh. In the others, tiles divide the range of the "
                "particles and cover different regions. Write a mesh with every particle output.",
            )

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> tuple[list[Frame | Dropped], str]:
        """Read boxes of the held iteration, then release it even if reading failed.

        Args:
            boxes: The boxes to read. If there are none, no data is transferred.
            records: Record names, such as "e/momentum".
            draw: Selects the particles to read; None reads all.

        Returns:
            (frames, "") with one frame per box, or ([], reason) if reading failed.
        """
        arrival = self.arrival
        assert arrival is not None, "read before poll"
        self.arrival = None
        try:
            try:
                frames = arrival.read(boxes, records, draw) if boxes else []
            finally:
                arrival.release()
        except (StreamError, DataError) as e:
            log.warning("%s: iteration %d: %s", self._name, arrival.iteration, e)
            return [], str(e)
        if self._follows_repeat:  # a run drops those, so no interval would show the restart
            frames = [
                replace(one, follows_restart=True) if isinstance(one, Frame) else one
                for one in frames
            ]
        return self.intervals.stamp(frames), ""

    def close(self) -> None:
        """Disconnect from the stream."""
        if self._reader is not None:
            self._reader.close()
        self._reader = None
        self._joining = None
        self.arrival = None


def transferred_bytes(frames: Sequence[Frame | Dropped]) -> int:
    """Return the bytes transferred. Constant components (zero strides) are only attributes."""
    return sum(
        array.nbytes
        for frame in frames
        if isinstance(frame, Frame)
        for array in frame.arrays.values()
        if any(array.strides)
    )
