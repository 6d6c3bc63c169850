"""A note beside a stream that says who writes it and whether it was closed on purpose.

An engine's own goodbye cannot be trusted: ADIOS2 closes a BP5 file in a destructor, also when the
writer failed. And a file whose writer was killed looks like one that is still written. So our
writers leave a note; streams of other programs have none, and are judged by silence.

Notes beside a stream that say who reads it.

SST does not tell its writer whether anybody is there: with no reader left it throws every step
away, also under Block. So our readers leave a note each, and our writers look. Readers of other
programs leave none; where such were there at the start, the notes say nothing and are not used.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import importlib.metadata
import json
import math
import os
import stat
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from workflow.utils.processes import machine_id, parse_start_time, start_time, stat_path, state_code

FOLDER = ".readers"  # behind the stream's name
NEW = ".new"  # a note that is being written
TICK_NS = 50_000_000  # longer than file systems take for one of their times


class WriterState(enum.Enum):
    """What is known of a stream's writer."""

    UNKNOWN = "unknown"  # no note, or of another machine
    ALIVE = "alive"
    STOPPED = "stopped"  # suspended by a signal
    CLOSED = "closed"  # it said goodbye
    LOST = "lost"  # it is gone and did not


@dataclass(frozen=True, kw_only=True)
class WriterStatusFile:
    """The note of one stream."""

    file: Path

    def write(self, state: str, *, checksums: Mapping[str, int] | None = None) -> None:
        """Say "open", "closed" or "abandoned"; `checksums` are those of files that are closed.

        Only "open" takes a note over: a writer that was given up, and ends at last, must not
        speak for the one that came after it under the same name.
        """
        mine = {"pid": os.getpid(), "born": start_time(os.getpid()), "host": machine_id()}
        known = self._facts()
        if state != "open" and any(known.get(k, v) != v for k, v in mine.items()):
            return
        facts = {"state": state, **mine, "adios2": adios_version(), "checksums": checksums or {}}
        new = self.file.with_name(f"{self.file.name}.{os.getpid()}")
        new.write_text(json.dumps(facts))
        new.replace(self.file)

    def life(self) -> WriterState:
        """What the note says of the writer, checked against the machine's processes."""
        facts = self._facts()
        life = _writer_state(facts)
        # unless it closed the stream and ended between these two looks
        if life is WriterState.LOST:
            newer = self._facts()
            if all(newer.get(k) == facts.get(k) for k in ("pid", "born")):
                return _writer_state(newer)
        return life

    def watch(self) -> Callable[[], bool]:
        """Tells whether the process that writes now is gone, whoever comes in its place."""
        facts = {**self._facts(), "state": "open"}
        return lambda: _writer_state(facts) is WriterState.LOST

    def checksums(self) -> dict[str, int]:
        """Of the files beside it, by name, if the writer left any."""
        told = self._facts().get("checksums")
        known = told if isinstance(told, dict) else {}
        return {name: value for name, value in known.items() if isinstance(value, int)}

    def silent_s(self) -> float:
        """For how long nothing was written to the folder that it lies in; inf if it is gone. [s]"""
        try:
            written = [_written_at(file) for file in self.file.parent.iterdir()]
        except OSError:
            return math.inf
        return time.time() - max(written, default=-math.inf)

    def version(self) -> str:
        """The writer's version of ADIOS2; empty if it is not known."""
        return str(self._facts().get("adios2", ""))

    def _facts(self) -> dict[str, Any]:
        try:
            facts = json.loads(self.file.read_text())
        except (OSError, ValueError):
            return {}
        return facts if isinstance(facts, dict) else {}


def _written_at(file: Path) -> float:
    """When a file was written last; -inf for folders and what went away meanwhile."""
    try:
        about = file.stat()
    except OSError:
        return -math.inf
    return about.st_mtime if stat.S_ISREG(about.st_mode) else -math.inf


def _writer_state(facts: Mapping[str, Any]) -> WriterState:
    state, pid, born, host = (facts.get(k) for k in ("state", "pid", "born", "host"))
    if not isinstance(pid, int):
        return WriterState.UNKNOWN
    if state == "closed":
        return WriterState.CLOSED
    if state == "abandoned":
        return WriterState.LOST
    if host != machine_id() or born is None:
        return WriterState.UNKNOWN
    if born != start_time(pid):
        return WriterState.LOST
    return WriterState.STOPPED if state_code(pid) == "T" else WriterState.ALIVE


@functools.cache
def adios_version() -> str:
    """Of this side; the package's, so that it is known without loading the engine."""
    try:
        return importlib.metadata.version("adios2")
    except importlib.metadata.PackageNotFoundError:
        return ""


class ReaderPhase(enum.Enum):
    """How far a reader has come."""

    COMING = "coming"  # it is about to open, or hangs in it: let in when the writer ends a step
    INSIDE = "inside"


@dataclass(frozen=True, kw_only=True)
class ReaderStatusFile:
    """The note of one reader, written by itself or for it. What cannot be written is not there."""

    file: Path
    pid: int
    born: str | None

    @classmethod
    def of(cls, stream: str, name: str) -> ReaderStatusFile:
        """Of this process, for a stream's base name; two readers of a process need two names."""
        pid = os.getpid()
        whose = f"{name}.{machine_id()}.{pid}"
        safe = "".join(c if c.isalnum() or c in "-_." else "_" for c in whose)
        return cls(file=Path(stream + FOLDER) / safe, pid=pid, born=start_time(pid))

    def write(self, seat: ReaderPhase) -> None:
        facts = {"seat": seat.value, "pid": self.pid, "born": self.born}
        new = self.file.with_name(self.file.name + NEW)
        try:
            self.file.parent.mkdir(parents=True, exist_ok=True)
            new.write_text(json.dumps({**facts, "host": machine_id()}))
            new.replace(self.file)
        except OSError:
            return  # a folder that is not ours to write: as a reader of another program

    def remove(self) -> None:
        try:
            self.file.unlink(missing_ok=True)
        except OSError:
            return


@dataclass
class ReaderRegistry:
    """Who reads a stream, as its writer sees it.

    expected: readers that were there when the stream opened. If fewer left a note, or none was
    waited for, others are there that leave none: then `known` stays false and somebody is assumed.
    """

    stream: str
    known: bool = field(default=False, init=False)
    _seated: list[tuple[ReaderPhase, ProcessWatch | None]] = field(default_factory=list, init=False)
    _changed_ns: int | None = field(default=None, init=False)  # the folder, when notes were read

    def opened(self, expected: int) -> None:
        """The stream is open: see whether notes tell the truth here."""
        self.known = expected > 0 and sum(self._seats().values()) >= expected

    def inside(self) -> bool:
        """Whether somebody reads."""
        return not self.known or self._seats()[ReaderPhase.INSIDE] > 0

    def coming(self) -> bool:
        """Whether somebody waits to be let in."""
        return self.known and self._seats()[ReaderPhase.COMING] > 0

    def _seats(self) -> Counter[ReaderPhase]:
        """How many living readers sit where; a reader of another machine counts as living."""
        folder = Path(self.stream + FOLDER)
        try:
            changed_ns = folder.stat().st_mtime_ns
        except OSError:
            return Counter()
        if changed_ns != self._changed_ns:
            # a note that comes in the same tick of the file system's clock would not be seen
            self._changed_ns = changed_ns if time.time_ns() - changed_ns > TICK_NS else None
            self._seated = list(_read_notes(folder))
        return Counter(seat for seat, who in self._seated if who is None or who.lives())


def _read_notes(folder: Path) -> Iterator[tuple[ReaderPhase, ProcessWatch | None]]:
    """Where readers sit, and how to see whether they live; None: on another machine."""
    for file in folder.iterdir():
        if file.name.endswith(NEW):
            continue
        try:
            facts = json.loads(file.read_text())
            seat, pid, born, host = (facts[k] for k in ("seat", "pid", "born", "host"))
            yield ReaderPhase(seat), ProcessWatch(pid, born) if host == machine_id() else None
        except (OSError, ValueError, KeyError, TypeError):
            continue  # it is being removed


class ProcessWatch:
    """A process of this machine, watched at the price of one system call where that is possible."""

    def __init__(self, pid: int, born: str) -> None:
        self._pid, self._born = pid, born
        self._stat: int | None = None  # an open file stays with its process, not with the number
        with contextlib.suppress(OSError):  # Linux only; it may be gone
            self._stat = os.open(stat_path(pid), os.O_RDONLY)
            weakref.finalize(self, os.close, self._stat)

    def lives(self) -> bool:
        """Whether it is there and not about to end: its sockets close before it is gone."""
        if self._stat is None:
            return start_time(self._pid) == self._born
        try:
            return (
                parse_start_time(os.pread(self._stat, 2048, 0).decode(errors="replace"))
                == self._born
            )
        except OSError:
            return False
