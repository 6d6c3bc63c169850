"""The events of a journal in batches, as fast as JSON is read: for whoever looks at runs.

A look at a run must outlive what it looks at: a torn last line is left out, and a broken line is
passed over and counted. `workflow.state.journal.read_journal` is strict, and takes one line at a
time.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import orjson

from workflow.errors import DataError
from workflow.state.journal import (
    MAX_T,
    RESUMED,
    Event,
    RollbackFilter,
    decode,
    file_contains,
    journal_files,
)

log = logging.getLogger(__name__)

TEXTS = ("event", "source")  # fields that every event has, beside t
BATCH_BYTES = 1 << 18  # what a processor keeps near; with four times as much it takes longer


class JournalTail:
    """Follows the journal of a run: each `new()` gives the events since the last call, by time.

    Only complete lines are read; the rest of a line is waited for. A broken complete line is
    counted in `broken` and passed over, because a view must outlive what it looks at.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = Path(folder)
        self.broken = 0
        self._read: dict[Path, int] = {}  # bytes of each file that were read
        self._undone: dict[Path, RollbackFilter] = {}

    def new(self) -> list[Event]:
        return list(self.each())

    def each(self) -> Iterator[Event]:
        """The same one by one, for journals beyond memory. To be taken to the end."""
        return heapq.merge(*map(self._new_of, journal_files(self.folder)), key=itemgetter("t"))

    def size(self) -> int:
        """Bytes that were read so far."""
        return sum(self._read.values())

    def unread(self) -> int:
        """Bytes that were not."""
        return sum(f.stat().st_size for f in journal_files(self.folder)) - self.size()

    def places(self) -> dict[str, list[Any]]:
        """How far each file was read, and by what it is known again; see `go_on`."""
        return {f.name: [at, _before(f, at).decode("latin-1")] for f, at in self._read.items()}

    def go_on(self, places: Mapping[str, Sequence[Any]]) -> bool:
        """Read only what stands behind these places.

        False, and nothing, where this is another journal, or the run went back before them.
        """
        files = {file.name: file for file in journal_files(self.folder)}
        for name, (place, before) in places.items():
            file = files.get(name)
            if file is None or _before(file, place) != before.encode("latin-1"):
                return False
            with file.open("rb") as lines:
                lines.seek(place)
                if file_contains(lines, RESUMED):
                    return False
        self._read = {files[name]: int(place) for name, (place, _) in places.items()}
        self._undone = {file: RollbackFilter() for file in self._read}
        return True

    def _new_of(self, file: Path) -> Iterator[Event]:
        position = self._read.get(file, 0)
        if file not in self._undone:
            self._undone[file] = RollbackFilter.of(file)
        undone, torn = self._undone[file], False
        with file.open("rb") as text:
            if os.fstat(text.fileno()).st_size < position:
                position = 0  # the file was replaced
            text.seek(position)
            while not torn and (lines := text.readlines(BATCH_BYTES)):
                torn = not lines[-1].endswith(b"\n")
                lines = lines[:-1] if torn else lines
                for line, event in zip(lines, _decoded(lines), strict=True):
                    position += len(line)
                    if undone and undone.passes(line, event):
                        continue
                    if event is None:
                        self.broken += 1
                        log.warning("%s: passed over a broken line: %r", file, line[:60])
                    else:
                        yield event
        self._read[file] = position


def tail(folder: Path) -> JournalTail:
    """A follower of a run's journal; the folder may still be empty."""
    return JournalTail(folder)


def sample_events(folder: Path, *, places: int = 512, size: int = 2**15) -> list[Event]:
    """Events from evenly spread places of every file, and its end, by time: for a first look."""
    events: list[Event] = []
    for file in journal_files(folder):
        with file.open("rb") as text:
            end = max(0, os.fstat(text.fileno()).st_size - 2 * size)
            spread = [
                (place, size) for place in range(0, end - 2 * size, max(2 * size, end // places))
            ]
            for place, length in [*spread, (end, 2 * size)]:
                text.seek(place)
                lines = text.readlines(length)[1 if place else 0 :]  # the first is cut
                whole = [line for line in lines if line.endswith(b"\n")]
                events += [event for event in _decoded(whole) if event is not None]
    events.sort(key=itemgetter("t"))
    return events


def _before(file: Path, place: int) -> bytes:
    """The last bytes before a place of a file."""
    with file.open("rb") as text:
        text.seek(max(0, place - 200))
        return text.read(min(place, 200))


class EventBatches:
    """The events of one file in lists, in order, without what a resumed run went back from."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.broken = 0  # whole lines that are no events
        self.torn = False  # the last line has no end: its writer was killed, or is at it

    def __iter__(self) -> Iterator[list[Event]]:
        undone = RollbackFilter.of(self.file)
        with self.file.open("rb") as file:
            while lines := file.readlines(BATCH_BYTES):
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


def require_journal_files(folder: Path) -> list[Path]:
    """The journal files of a run folder; DataError where there is none."""
    files = journal_files(folder)
    if not files:
        raise DataError(
            f"{folder}: wanted a run folder with a journal/ in it, got none. "
            "Give the folder that `billow run` printed."
        )
    return files


def iter_events(folder: Path) -> Iterator[Event]:
    """All events of a run, merged by time. Memory stays bounded."""
    each = [
        itertools.chain.from_iterable(EventBatches(file)) for file in require_journal_files(folder)
    ]
    return heapq.merge(*each, key=itemgetter("t"))


def _decoded(lines: Sequence[bytes]) -> Sequence[Event | None]:
    """An event for each line, None for a broken one. Whole batches are parsed in one go."""
    try:
        events = orjson.loads(b"[" + b",".join(lines) + b"]")
        if len(events) == len(lines) and _are_events(events):
            return list(events)
    except (ValueError, RecursionError, KeyError, TypeError):
        pass  # one line at a time, to find the broken ones
    return [decode(line)[0] for line in lines]


def _are_events(found: Sequence[Event]) -> bool:
    """What `decode` asks of a line, of all at once."""
    texts = {type(text) for name in TEXTS for text in set(map(itemgetter(name), found))}
    times = list(map(itemgetter("t"), found))
    return (
        texts <= {str}
        and set(map(type, times)) <= {float, int}
        and bool(np.all(np.abs(np.array(times, dtype=np.float64)) < MAX_T))
    )
