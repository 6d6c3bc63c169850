"""Fast, batched journal readers for monitoring and analysis.

They tolerate damage: a truncated last line is ignored, and corrupt lines are skipped and counted.
`workflow.state.journal.read_journal` is the strict, line-by-line alternative.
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

TEXTS = ("event", "source")  # string fields of every event
BATCH_BYTES = 1 << 18  # fits the CPU cache; four times as much is slower


class JournalTail:
    """Follows a run's journal. `new()` returns the events since the last call, in time order.

    An incomplete line is left for a later call. Corrupt lines are skipped and counted in `broken`.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = Path(folder)
        self.broken = 0
        self._read: dict[Path, int] = {}  # bytes of each file that were read
        self._undone: dict[Path, RollbackFilter] = {}

    def new(self) -> list[Event]:
        return list(self.each())

    def each(self) -> Iterator[Event]:
        """Iterate over new events in bounded memory. The iterator must be exhausted."""
        return heapq.merge(*map(self._new_of, journal_files(self.folder)), key=itemgetter("t"))

    def size(self) -> int:
        """Return the number of bytes read so far."""
        return sum(self._read.values())

    def unread(self) -> int:
        """Return the number of bytes not yet read."""
        return sum(f.stat().st_size for f in journal_files(self.folder)) - self.size()

    def places(self) -> dict[str, list[Any]]:
        """Return each file's offset and the preceding bytes that identify it, for `go_on`."""
        return {f.name: [at, _before(f, at).decode("latin-1")] for f, at in self._read.items()}

    def go_on(self, places: Mapping[str, Sequence[Any]]) -> bool:
        """Continue reading from the offsets returned by `places`.

        Returns False and changes nothing if the journal differs or the run has since been resumed.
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
                        log.warning("%s: skipping a corrupt line: %r", file, line[:60])
                    else:
                        yield event
        self._read[file] = position


def tail(folder: Path) -> JournalTail:
    """Start following a run's journal. The folder may still be empty."""
    return JournalTail(folder)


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


def _before(file: Path, place: int) -> bytes:
    """Return up to 200 bytes that precede an offset."""
    with file.open("rb") as text:
        text.seek(max(0, place - 200))
        return text.read(min(place, 200))


class EventBatches:
    """Iterates over a file's events in ordered batches, omitting rolled-back events."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.broken = 0  # complete lines that are not valid events
        self.torn = False  # the last line is incomplete: its writer was killed or is still writing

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
    """List a run folder's journal files; raise DataError if there are none."""
    files = journal_files(folder)
    if not files:
        raise DataError(
            f"{folder} is not a run folder: it has no journal. "
            "Use the folder that `billow run` printed."
        )
    return files


def iter_events(folder: Path) -> Iterator[Event]:
    """Iterate over all events of a run in time order, in bounded memory."""
    each = [
        itertools.chain.from_iterable(EventBatches(file)) for file in require_journal_files(folder)
    ]
    return heapq.merge(*each, key=itemgetter("t"))


def _decoded(lines: Sequence[bytes]) -> Sequence[Event | None]:
    """Parse lines into events, in one call if possible. Corrupt lines give None."""
    try:
        events = orjson.loads(b"[" + b",".join(lines) + b"]")
        if len(events) == len(lines) and _are_events(events):
            return list(events)
    except (ValueError, RecursionError, KeyError, TypeError):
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
