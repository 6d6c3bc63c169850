"""Status files that track the writer and readers of a stream.

The engine's end-of-stream signal is unreliable: ADIOS2 closes a BP5 file in a destructor even if
the writer failed, and a killed writer's file looks as if it were still growing. Billow's writers
therefore record their state. Other programs' streams are judged by inactivity.

SST does not tell a writer whether it has readers, and discards steps when there are none, even
under Block. Each Billow reader therefore keeps a status file too. These are ignored if any initial
reader belongs to another program and has none. A reader on another host lists its connections to
the writer, and counts as alive while the writer's host still has one of them.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import json
import math
import os
import stat
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from workflow.state.file_times import ChangeWatch, written_by_s
from workflow.streams.sst.access import permissions
from workflow.streams.sst.routes import connections_to, writer_port
from workflow.system.backoff import Backoff
from workflow.system.files import replacing
from workflow.system.network import established_ports
from workflow.system.processes import (
    is_alive,
    machine_id,
    start_time,
    state_code,
)

FOLDER = ".readers"  # suffix of the stream name
RECORDER = "run-recorder"  # the name of the reader of `source.record`
POLL_S = 0.02  # the first pause of a writer that waits for a reader
ADMIT_S = 0.2  # interval between empty steps that admit readers
MAX_CONTACT_BYTES = 2**16
STATUS_VERSION = 2  # of a writer's status; the first had neither "version" nor "contact"


@functools.cache
def adios_version() -> str:
    """Return the installed ADIOS2 version without importing the package."""
    import importlib.metadata  # slow, and a `Writer` imports this module

    try:
        return importlib.metadata.version("adios2")
    except importlib.metadata.PackageNotFoundError:
        return ""


class WriterState(enum.Enum):
    """The state of a stream's writer."""

    UNKNOWN = "unknown"  # no status file, or the writer is on another machine
    ALIVE = "alive"
    STOPPED = "stopped"  # suspended by a signal
    CLOSED = "closed"  # closed the stream cleanly
    LOST = "lost"  # abandoned the stream, or exited without closing it


@dataclass(frozen=True, kw_only=True)
class WriterStatusFile:
    """The file in which a writer records its identity and state.

    Attributes:
        file: Its path.
        contact: The `contact_text` of the stream in question, if known. A writer that is gone and
            had another is a predecessor, and is ignored: other programs open a stream of the same
            name without replacing the file.
    """

    file: Path
    contact: str = ""

    def write(self, state: str, *, checksums: Mapping[str, int] | None = None) -> bool:
        """Record "open", "closed" or "abandoned", with the checksums of any closed files.

        Only "open" takes ownership of the file, so that a replaced writer that exits late cannot
        overwrite its successor's state.

        Returns:
            False if the file cannot be written. Readers then judge the stream like that of another
            program, or see that an abandoned one was never closed.
        """
        mine = {"pid": os.getpid(), "born": start_time(os.getpid()), "host": machine_id()}
        known = self._stored()
        if state != "open" and any(known.get(k, v) != v for k, v in mine.items()):
            return True
        facts = {
            "version": STATUS_VERSION,
            "state": state,
            **mine,
            "adios2": adios_version(),
            "checksums": checksums or {},
        }
        contact_file = self.file.with_suffix(".sst")  # the engine removes it when it closes
        contact = contact_text(contact_file) if state == "open" else known.get("contact")
        if contact:
            facts["contact"] = contact
        with contextlib.suppress(OSError):
            with replacing(self.file) as new:
                new.touch(permissions() if contact else 0o666)
                new.write_text(json.dumps(facts))
            return True
        if state != "abandoned":
            with contextlib.suppress(OSError):
                self.file.unlink()
        return False

    def is_abandoned(self) -> bool:
        return self._facts().get("state") == "abandoned"

    def pid(self) -> object:
        """Return the process id of the last writer, or None."""
        return self._stored().get("pid")

    def has_process(self) -> bool:
        """Return whether the last writer's process still runs on this machine."""
        return _writer_state({**self._stored(), "state": "open"}) is WriterState.ALIVE

    def life(self) -> WriterState:
        """Return the recorded state, checked against the local process table."""
        facts = self._facts()
        life = _writer_state(facts)
        # The writer may have closed the stream and exited between the two checks.
        if life is WriterState.LOST:
            newer = self._facts()
            if all(newer.get(k) == facts.get(k) for k in ("pid", "born")):
                return _writer_state(newer)
        return life

    def watch(self) -> Callable[[], bool]:
        """Return a function that tests whether the current writer exited, even if replaced."""
        facts = {**self._facts(), "state": "open"}
        return lambda: _writer_state(facts) is WriterState.LOST

    def checksums(self) -> dict[str, int]:
        """Return the stored checksums by file name."""
        stored = self._facts().get("checksums")
        known = stored if isinstance(stored, dict) else {}
        return {name: value for name, value in known.items() if isinstance(value, int)}

    def silent_s(self) -> float:
        """Return the seconds since the last write in this folder, or inf if it is missing."""
        try:
            written = [_written_at(file) for file in self.file.parent.iterdir()]
        except OSError:
            return math.inf
        return time.time() - max(written, default=-math.inf)

    def version(self) -> str:
        """Return the writer's ADIOS2 version, or "" if unknown."""
        return str(self._facts().get("adios2", ""))

    def _stored(self) -> dict[str, Any]:
        try:
            facts = json.loads(self.file.read_text())
        except OSError, ValueError:
            return {}
        return facts if isinstance(facts, dict) else {}

    def _facts(self) -> dict[str, Any]:
        facts = self._stored()
        is_of_another = self.contact not in ("", facts.get("contact"))
        gone = (WriterState.CLOSED, WriterState.LOST)
        return {} if is_of_another and _writer_state(facts) in gone else facts


def contact_text(file: Path) -> str:
    """Return the text of an SST contact file, which differs for each writer, or "" without one."""
    try:
        with file.open("rb") as opened:
            return opened.read(MAX_CONTACT_BYTES).decode("ascii", "replace")
    except OSError:
        return ""


def _written_at(file: Path) -> float:
    """Return when a file was last written at the latest, or -inf for folders and missing files."""
    try:
        about = file.stat()
    except OSError:
        return -math.inf
    return written_by_s(about.st_mtime_ns) if stat.S_ISREG(about.st_mode) else -math.inf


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


class ReaderPhase(enum.Enum):
    """The connection phase of a reader."""

    COMING = "coming"  # opening; admitted when the writer ends a step
    INSIDE = "inside"


@dataclass(frozen=True, kw_only=True)
class ReaderStatusFile:
    """A reader's status file, written by the reader or its helper. Write errors are ignored.

    With `wanted`, it asks a `billow.Writer` to send the outputs from this number on again. A writer
    that waits for a run does not take the run's recorder for it.
    """

    file: Path
    pid: int
    born: str | None
    wanted: int | None

    @classmethod
    def of(
        cls, stream: str, name: str, wanted: int | None = None, pid: int | None = None
    ) -> ReaderStatusFile:
        """Return a local process's file for a stream's base name. Use one `name` per reader."""
        pid = pid or os.getpid()
        whose = f"{name}.{machine_id()}.{pid}"
        safe = "".join(c if c.isalnum() or c in "-_." else "_" for c in whose)
        file = Path(stream + FOLDER) / safe.lstrip(".")
        return cls(file=file, pid=pid, born=start_time(pid), wanted=wanted)

    def write(self, phase: ReaderPhase) -> None:
        ports = self._connections() if phase is ReaderPhase.INSIDE else []
        facts = {"seat": phase.value, "pid": self.pid, "born": self.born, "ports": ports}
        with contextlib.suppress(OSError):  # it then counts as another program's reader
            self.file.parent.mkdir(parents=True, exist_ok=True)
            with replacing(self.file) as new:
                new.write_text(json.dumps({**facts, "host": machine_id(), "wanted": self.wanted}))

    def _connections(self) -> list[tuple[int, int]]:
        """Return the (writer's, own) ports of this process's connections to the writer."""
        port = writer_port(self.file.parent.with_suffix(".sst"))
        try:
            found = psutil.Process().net_connections("tcp4")
        except psutil.Error, OSError:
            return []
        return [(c.raddr.port, c.laddr.port) for c in found if c.raddr and c.raddr.port == port]

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self.file.unlink()


class _ListedReader(NamedTuple):
    phase: ReaderPhase
    process: tuple[int, str] | None  # its id and start time, if it is on this machine
    ports: set[tuple[int, int]]  # the writer's and its own
    wanted: int | None
    is_recorder: bool

    def lives(self) -> bool:
        """Return whether its process is alive or, on another host, is not known to have left."""
        if self.process is not None:
            return is_alive(*self.process)
        # The kernel's listing can skip an entry while other sockets close, so confirm an absence.
        listings = (established_ports() for _ in range(2))
        return not self.ports or any(one is None or self.ports & one for one in listings)


@dataclass
class ReaderRegistry:
    """The writer's view of a stream's readers.

    Attributes:
        stream: Base path of the stream.
        known: Whether the status files are reliable. False if no initial readers were expected or
            some have no file; a reader is then always assumed to be connected.
    """

    stream: str
    known: bool = field(default=False, init=False)
    _readers: list[_ListedReader] = field(default_factory=list, init=False)
    _watch: ChangeWatch = field(default_factory=ChangeWatch, init=False)

    def opened(self, expected: int) -> None:
        """Check whether all `expected` initial readers have status files."""
        self.known = expected > 0 and sum(r.lives() for r in self._scan()) >= expected

    def inside(self) -> bool:
        """Return whether a reader is connected, or assumed to be."""
        if not self.known or self._any(ReaderPhase.INSIDE):
            return True
        return not os.path.isdir(self.stream + FOLDER)  # the status files were deleted

    def coming(self) -> bool:
        """Return whether a reader is waiting to be admitted."""
        return self._any(ReaderPhase.COMING)

    def is_request_coming(self) -> bool:
        """Return whether one that is waiting to be admitted asks for certain outputs."""
        coming = (reader for reader in self._scan() if reader.phase is ReaderPhase.COMING)
        return any(reader.wanted is not None and reader.lives() for reader in coming)

    def is_settled(self) -> bool:
        """Return whether a reader is known to be connected, and none is waiting to be admitted."""
        return self._any(ReaderPhase.INSIDE) and not self.coming()

    def requests(self) -> dict[frozenset[tuple[int, int]], int | None]:
        """Return the `wanted` of each connected reader, by the ports of its connections."""
        inside = (reader for reader in self._scan() if reader.phase is ReaderPhase.INSIDE)
        return {frozenset(reader.ports): reader.wanted for reader in inside if reader.lives()}

    def count_unlisted_connections(self, contact: str) -> int:
        """Return how many connections to a contact on this host belong to no admitted reader."""
        connections = connections_to(contact) or set()
        return len(connections.difference(*(reader.ports for reader in self._scan())))

    def await_reader(self, admit: Callable[[], None], *, waits: Callable[[], bool]) -> float:
        """Block until a reader is connected or `waits` is false, and return the seconds.

        `admit` is called while a reader is waiting to be admitted.
        """
        began = time.monotonic()
        admitted_at = -ADMIT_S
        backoff = Backoff(POLL_S)
        while waits() and not self.inside():
            if time.monotonic() - admitted_at > ADMIT_S and self.coming():
                admit()
                admitted_at = time.monotonic()
                backoff.reset()
            time.sleep(backoff.next_s())
        return time.monotonic() - began

    def _any(self, phase: ReaderPhase) -> bool:
        listed = (reader for reader in self._scan() if reader.phase is phase)
        if phase is ReaderPhase.INSIDE:
            listed = (reader for reader in listed if not reader.is_recorder)
        return any(reader.lives() for reader in listed)

    def _scan(self) -> list[_ListedReader]:
        folder = self.stream + FOLDER
        try:
            about = os.stat(folder)
            if self._watch.may_have_changed(((about.st_size, about.st_mtime_ns),)):
                self._readers = list(_read_status_files(Path(folder)))
        except OSError:
            return []
        return self._readers


def _read_status_files(folder: Path) -> Iterator[_ListedReader]:
    for file in folder.iterdir():
        if file.name.startswith("."):  # it is being written
            continue
        try:
            facts = json.loads(file.read_text())
            phase, pid, born, host = (facts[k] for k in ("seat", "pid", "born", "host"))
            ports = {(ours, theirs) for ours, theirs in facts.get("ports", ())}
            local = (pid, born) if host == machine_id() else None
            is_recorder = file.name.startswith(f"{RECORDER}.")
            yield _ListedReader(ReaderPhase(phase), local, ports, facts.get("wanted"), is_recorder)
        except OSError, ValueError, KeyError, TypeError:
            continue  # it is being removed
