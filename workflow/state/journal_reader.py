"""Fast, batched journal readers for monitoring and analysis.

They tolerate damage: a truncated last line is ignored, and corrupt lines are skipped and counted.
`workflow.state.journal.read_journal` is the strict, line-by-line alternative.
"""

from __future__ import annotations

import heapq
import logging
import math
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from operator import itemgetter
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import orjson

from workflow.errors import DataError
from workflow.state.journal import (
    MAX_T,
    ROLLBACKS,
    RUN,
    Event,
    RollbackFilter,
    decode,
    is_rollback,
    journal_files,
    run_file,
)
from workflow.state.rollback_marks import RollbackMarks

log = logging.getLogger(__name__)

TEXTS = ("event", "source")  # string fields of every event
BATCH_BYTES = 1 << 18  # fits the CPU cache; four times as much is slower


class JournalTail:
    """Follows a run's journal. `new()` returns the events since the last call, in time order.

    An incomplete line is left for a later call. Corrupt lines are skipped.

    Attributes:
        broken: The number of corrupt lines.
        outdated: Whether a rollback has since undone some of the events that were returned.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = Path(folder)
        self.broken = 0
        self.outdated = False
        self._read: dict[str, int] = {}  # bytes of each file that were read
        self._size = 0  # their sum
        self._last = ""  # the file of the latest event
        self._undone: dict[str, RollbackFilter] = {}
        self._marks = RollbackMarks()
        self._start = b""  # of the driver's file; the time of its first event identifies a run

    def new(self) -> list[Event]:
        return list(self.each())

    def each(self) -> Iterator[Event]:
        """Iterate over new events in bounded memory."""
        self._start = self._start or _first_bytes(run_file(self.folder))
        files = map(self._new_of, journal_files(self.folder))
        for _, name, start, end, event in heapq.merge(*files, key=itemgetter(0)):
            self._size += end - self._read.get(name, 0)
            self._read[name], self._last = end, name
            if name == RUN:
                self._marks.add(event)
            if event["event"] in ROLLBACKS and is_rollback(event):
                self.outdated |= all(at != start for at, _ in self._undone[name].rollbacks)
            yield event

    def is_replaced(self) -> bool:
        """Return whether the run that was read has been deleted, or another has taken its place."""
        return not _first_bytes(run_file(self.folder)).startswith(self._start)

    def size(self) -> int:
        """Return the number of bytes read so far."""
        return self._size

    def unread(self) -> int:
        """Return the number of bytes not yet read."""
        return sum(journal_sizes(self.folder).values()) - self._size

    def offsets(self) -> dict[str, int]:
        """Return the bytes read of each file, by name."""
        return dict(self._read)

    def is_before(self, offsets: Mapping[str, int]) -> bool:
        """Return whether the latest event lies within the given bytes of its file."""
        return self._read[self._last] <= offsets.get(self._last, 0)

    def skip(self) -> None:
        """Move to the end of the journal without reading it."""
        for file in journal_files(self.folder):
            with file.open("rb") as text:
                blocks = lines_reversed(text, 0, os.fstat(text.fileno()).st_size)
                self._move(file.name, next((at + len(lines) for at, lines in blocks), 0))
            self._undone[file.name] = RollbackFilter()

    def places(self) -> dict[str, Any]:
        """Return the JSON-compatible position, with bytes that identify each file, for `go_on`."""
        files = {
            file.name: [at, _before(file, at).decode("latin-1")]
            for file in journal_files(self.folder)
            if (at := self._read.get(file.name))
        }
        return {"files": files, "broken": self.broken, "marks": self._marks.state()}

    def go_on(self, places: Mapping[str, Any], withdraw: Callable[[Event], None]) -> bool:
        """Continue reading from the position returned by `places`.

        If the run has since been resumed, `withdraw` receives the earlier events of iterations
        that it reads again. Returns False and changes nothing if the journal differs, or a rollback
        has undone other events before the position.
        """
        files = {file.name: file for file in journal_files(self.folder)}
        read: dict[str, int] = {}
        for name, (place, before) in places["files"].items():
            if name in files and _before(files[name], place) == before.encode("latin-1"):
                read[name] = int(place)
            elif not name.startswith("recorder-"):  # a resume moves these aside
                return False
        undone = {name: RollbackFilter.of(files[name], start=at) for name, at in read.items()}
        marks, broken, withdrawn = RollbackMarks(places["marks"]), int(places["broken"]), []
        for name, later in undone.items():
            for _, rollback in later.rollbacks:
                if name != RUN or (events := marks.roll_back(rollback, offset=read[name])) is None:
                    return False
                withdrawn += events
        for event in withdrawn:
            withdraw(event)
        self._read, self._size, self._undone = read, sum(read.values()), undone
        self._marks, self.broken = marks, broken
        return True

    def _move(self, name: str, position: int) -> None:
        self._size += position - self._read.get(name, 0)
        self._read[name] = position

    def _new_of(self, file: Path) -> Iterator[tuple[float, str, int, int, Event]]:
        """Yield the time, file name, first byte, end and content of each new event."""
        name, torn = file.name, False
        position = self._read.get(name, 0)
        if name not in self._undone:
            self._undone[name] = RollbackFilter.of(file)
        undone = self._undone[name]
        last_rollback = max((at for at, _ in undone.rollbacks), default=0)
        with file.open("rb") as text:
            if os.fstat(text.fileno()).st_size < position:
                position = 0  # the file was replaced
            text.seek(position)
            while not torn and (lines := text.readlines(BATCH_BYTES)):
                torn = not lines[-1].endswith(b"\n")
                lines = lines[:-1] if torn else lines
                for line, event in zip(lines, _decoded(lines), strict=True):
                    start, position = position, position + len(line)
                    if start < last_rollback and undone.undoes(start, event):
                        continue
                    if event is None:
                        self.broken += 1
                        self._move(name, position)
                        log.warning("%s: skipping a corrupt line: %r", file, line[:60])
                    else:
                        yield event["t"], name, start, position, event
        self._move(name, position)


def journal_sizes(folder: Path) -> dict[str, int]:
    """Return the size in bytes of each journal file, by name."""
    return {file.name: file.stat().st_size for file in journal_files(folder)}


def sample_events(folder: Path, *, places: int = 512, size: int = 2**15) -> list[Event]:
    """Sample events from evenly spaced offsets and the end of each file, in time order."""
    events: list[Event] = []
    for file in journal_files(folder):
        with file.open("rb") as text:
            end = max(0, os.fstat(text.fileno()).st_size - 2 * size)
            spread = [
                (place, size) for place in range(0, end - 2 * size, max(2 * size, end // places))
            ]
            for place, length in [*spread, (end, 2 * size)]:
                text.seek(place)
                lines = text.readlines(length)[1 if place else 0 :]  # skip the partial line
                whole = [line for line in lines if line.endswith(b"\n")]
                events += [event for event in _decoded(whole) if event is not None]
    events.sort(key=itemgetter("t"))
    return events


def lines_reversed(text: BinaryIO, begin: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, complete lines) blocks, from `end` back to `begin`.

    An incomplete last line is omitted; a later call reads it once it is complete.
    """
    rest = b""  # tail of a line that starts in the preceding block
    while end > begin:
        start = max(begin, end - BATCH_BYTES)
        text.seek(start)
        block = text.read(end - start) + rest
        whole = block.rfind(b"\n") + 1
        first = block.find(b"\n") + 1 if start > begin else 0
        if whole:
            yield start + first, block[first:whole]
        end, rest = start, block[:first] if whole else block


def events_reversed(
    file: Path, names: Sequence[str], *, start: int = 0
) -> Iterator[tuple[int, Event]]:
    """Yield (offset, event) for the events with these names, from the end back to byte `start`.

    Events that were rolled back are included.
    """
    texts = [orjson.dumps(name) for name in names]
    with file.open("rb") as text:
        for at, block in lines_reversed(text, start, os.fstat(text.fileno()).st_size):
            if not any(wanted in block for wanted in texts):
                continue
            at += len(block)
            for line in reversed(block.splitlines(keepends=True)):
                at -= len(line)
                event = decode(line)[0] if any(wanted in line for wanted in texts) else None
                if event is not None and event["event"] in names:
                    yield at, event


def _first_bytes(file: Path) -> bytes:
    """Return the start of a file's first line, or nothing while that is missing or incomplete."""
    try:
        with file.open("rb") as text:
            line = text.readline(BATCH_BYTES)
    except FileNotFoundError:
        return b""
    return line[:200] if line.endswith(b"\n") else b""


def _before(file: Path, place: int) -> bytes:
    """Return up to 200 bytes that precede an offset."""
    with file.open("rb") as text:
        text.seek(max(0, place - 200))
        return text.read(min(place, 200))


class EventBatches:
    """Iterates over a file's events in ordered batches, omitting rolled-back events.

    With `size`, it reads the file as it was when it had so many bytes.
    """

    def __init__(self, file: Path, *, size: int | None = None) -> None:
        self.file, self._size = file, size
        self.broken = 0  # complete lines that are not valid events
        self.torn = False  # the last line is incomplete: its writer was killed or is still writing

    def __iter__(self) -> Iterator[list[Event]]:
        undone = RollbackFilter.of(self.file, end=self._size)
        left = math.inf if self._size is None else self._size
        with self.file.open("rb") as file:
            while left > 0 and (lines := file.readlines(BATCH_BYTES)):
                if (left := left - sum(map(len, lines))) < 0:
                    lines = b"".join(lines)[: int(left)].splitlines(keepends=True)
                if not lines[-1].endswith(b"\n"):
                    self.torn = True
                    lines.pop()
                events = _decoded(lines)
                if undone:
                    known = zip(lines, events, strict=True)
                    events = [event for line, event in known if not undone.passes(line, event)]
                whole = [event for event in events if event is not None]
                self.broken += len(events) - len(whole)
                yield whole


class EventSearch:
    """Finds events by name in the first `size` bytes of a file, parsing no other lines."""

    def __init__(self, file: Path, size: int) -> None:
        self._file, self._size = file, size

    @cached_property
    def _undone(self) -> RollbackFilter:
        return RollbackFilter.of(self._file, end=self._size)

    def batches(self, name: str) -> Iterator[list[Event]]:
        """Yield those that were not rolled back. A name that ends with "/" is a prefix."""
        is_prefix = name.endswith("/")
        text = name.encode() + b'"' * (not is_prefix)
        for at, block in self._blocks():
            if text not in block:
                continue
            events = self._events_with(text, at, block)
            if is_prefix:
                yield [event for event in events if event and event["event"].startswith(name)]
            else:
                yield [event for event in events if event and event["event"] == name]

    def _blocks(self) -> Iterator[tuple[int, bytes]]:
        """Yield whole lines in blocks, each with its offset."""
        at = 0
        with self._file.open("rb") as file:
            while block := (file.read(BATCH_BYTES) + file.readline())[: self._size - at]:
                yield at, block[: block.rfind(b"\n") + 1]
                at += len(block)

    def _events_with(self, text: bytes, at: int, block: bytes) -> Sequence[Event | None]:
        # One match runs from the text to the end of its line.
        matches = re.finditer(re.escape(text) + b".*\n", block)
        spans = [(block.rfind(b"\n", 0, a) + 1, end) for a, end in map(re.Match.span, matches)]
        events = _decoded([block[begin:end] for begin, end in spans])
        if not self._undone:
            return events
        known = zip(spans, events, strict=True)
        return [event for (begin, _), event in known if not self._undone.undoes(at + begin, event)]


def require_journal_files(folder: Path) -> list[Path]:
    """List a run folder's journal files; raise DataError if there are none."""
    files = journal_files(folder)
    if not files:
        raise DataError(
            f"{folder} is not a run folder: it has no journal. "
            "Use the folder that `billow run` printed."
        )
    return files


def _decoded(lines: Sequence[bytes]) -> Sequence[Event | None]:
    """Parse lines into events, in one call if possible. Corrupt lines give None."""
    try:
        events = orjson.loads(b"[" + b",".join(lines) + b"]")
        if len(events) == len(lines) and _are_events(events):
            return list(events)
    except ValueError, RecursionError, KeyError, TypeError:
        pass  # one line at a time, to find the broken ones
    return [decode(line)[0] for line in lines]


def _are_events(found: Sequence[Event]) -> bool:
    """Apply the checks of `decode` to a whole batch."""
    texts = {type(text) for name in TEXTS for text in set(map(itemgetter(name), found))}
    times = list(map(itemgetter("t"), found))
    return (
        texts <= {str}
        and set(map(type, times)) <= {float, int}
        and bool(np.all(np.abs(np.array(times, dtype=np.float64)) < MAX_T))
    )
