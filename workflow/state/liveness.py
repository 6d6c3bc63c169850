"""Is a run alive? From its summary, or from the signs of life in its journal alone.

A run that was killed leaves no summary and no farewell: its heartbeat stops, or its process is
gone. Then it is `lost`, and never shown as running or as ended.

The heartbeat of a run: a line in its journal every second, so that others know it lives.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Literal

from workflow.state.journal import HEARTBEAT, Event, Journal, decode, run_file
from workflow.utils.processes import is_alive, machine_id

log = logging.getLogger(__name__)

Ending = Literal["ended", "stopped", "failed"]

SUMMARY = "summary.json"
ENDINGS: tuple[Ending, ...] = ("ended", "stopped", "failed")
END = "run/end"
SIGNS = (HEARTBEAT, "run/start", END)
NAMES = [name.encode() for name in SIGNS]
MOST = 2**26  # bytes of a journal that are looked through for a sign, from its end
BLOCK = 2**18  # so many at a time
LISTEN_S = 5.0  # for a heartbeat of another machine; there is one a second

EVERY_S = 1.0


@dataclass(frozen=True, kw_only=True)
class RunStatus:
    """What a run is doing, and how that is known."""

    state: Literal["running", "ended", "stopped", "failed", "lost"]
    why: str
    over: bool = True  # nothing more is to come; a silent run whose process lives may come back


@dataclass(frozen=True, kw_only=True)
class HeartbeatRecord:
    """The newest sign of life of a run's own process."""

    t: float  # by the clock of its machine
    pid: int | None = None
    born: str | None = None
    host: str | None = None
    machine: str | None = None
    end: str | None = None  # the status that it ended with
    why: str = ""

    @classmethod
    def of(cls, event: Event) -> HeartbeatRecord:
        """What an event says, whoever wrote it."""
        pid = event.get("pid")
        texts = {name: event.get(name) for name in ("born", "host", "machine")}
        return cls(
            t=float(event["t"]),
            pid=pid if isinstance(pid, int) else None,
            **{name: text for name, text in texts.items() if isinstance(text, str)},
            end=str(event.get("value", "")) if event["event"] == END else None,
            why=str(event.get("why") or ""),
        )

    def here(self) -> bool:
        """Whether its process is one of this machine."""
        if self.machine is not None:
            return self.machine == machine_id()
        return self.host in (None, socket.gethostname())


class LivenessMonitor:
    """What a run is doing, whenever it is asked for: from its summary, else from the newest sign of
    life, at the end of its journal.

    The clock of another machine may be wrong. So who asks again goes by when new signs came.
    """

    def __init__(self, folder: Path, *, silence_s: float = 30.0) -> None:
        self._folder, self._silence_s = Path(folder), silence_s
        self._sign: HeartbeatRecord | None = None
        self._read = 0  # bytes of the journal that were looked through
        self._first_at: float | None = None  # unix time here, when somebody asked first
        self._new_at: float | None = None  # when a sign came that was not there before

    def state(self, now: float) -> RunStatus:
        """The state at unix time `now`."""
        self._look(now)
        state = self._judge(now)
        if state.state == "lost":  # unless it wrote its summary and ended between these two looks
            return self._judge(now)
        return state

    def _look(self, now: float) -> None:
        """Take in the newest sign behind what was read before."""
        sign, self._read = _newest_heartbeat(run_file(self._folder), self._read)
        if sign is not None:
            self._sign = sign
            self._new_at = None if self._first_at is None else now
        if self._first_at is None:
            self._first_at = now

    def _judge(self, now: float) -> RunStatus:
        summary, sign = read_summary(self._folder), self._sign
        if summary is not None:
            status = summary.get("status")
            if status in ENDINGS:
                return RunStatus(state=status, why=str(summary.get("reason") or "see summary.json"))
            return RunStatus(state="failed", why=f"summary.json has the unknown status {status!r}")
        if sign is None:
            if now - _modified_at(self._folder) <= self._silence_s:
                return RunStatus(state="running", why="starting", over=False)
            return RunStatus(state="lost", why="no sign of life in the journal")
        if sign.end in ENDINGS:
            return RunStatus(state=sign.end, why=sign.why or "says its journal")
        return self._here(sign, now) if sign.here() else self._elsewhere(sign, now)

    def _here(self, sign: HeartbeatRecord, now: float) -> RunStatus:
        if sign.pid is not None and not is_alive(sign.pid, sign.born):
            return RunStatus(state="lost", why=f"process {sign.pid} is gone and left no summary")
        if now - sign.t <= self._silence_s:
            return RunStatus(state="running", why=f"process {sign.pid}", over=False)
        why = f"no heartbeat for {now - sign.t:.0f} s"
        if sign.pid is None:
            return RunStatus(state="lost", why=why)
        return RunStatus(state="lost", why=f"{why}, though process {sign.pid} lives", over=False)

    def _elsewhere(self, sign: HeartbeatRecord, now: float) -> RunStatus:
        """By its clock, until we have listened for long enough to do without."""
        assert self._first_at is not None
        silent_s, listened_s = now - sign.t, now - (self._new_at or self._first_at)
        if listened_s > self._silence_s:
            silent_s = listened_s
        elif self._new_at is not None:
            silent_s = 0.0
        if silent_s <= self._silence_s:
            why = f"process {sign.pid} on {sign.host}"
            return RunStatus(state="running", why=why, over=False)
        why = f"no heartbeat from {sign.host} for {silent_s:.0f} s"
        return RunStatus(state="lost", why=why, over=listened_s > LISTEN_S)


def run_status(folder: Path, now: float) -> RunStatus:
    """The state of the run in a folder at unix time `now`, as far as one look tells."""
    return LivenessMonitor(folder).state(now)


def confirmed_status(folder: Path) -> RunStatus:
    """The same, for who must not be wrong: listens for a while to one that seems lost."""
    pulse = LivenessMonitor(folder)
    until = time.monotonic() + 2 * LISTEN_S
    while (state := pulse.state(time.time())).state == "lost" and not state.over:
        if time.monotonic() > until:
            break
        time.sleep(0.2)
    return state


def _newest_heartbeat(file: Path, begin: int) -> tuple[HeartbeatRecord | None, int]:
    """The newest one behind a place of a file, and up to where it was looked through."""
    try:
        with file.open("rb") as text:
            size = os.fstat(text.fileno()).st_size
            begin = begin if begin <= size else 0  # it was replaced
            end = 0
            for place, lines in _lines_reversed(text, max(begin, size - MOST), size):
                end = max(end, place + len(lines))
                if (sign := _last_heartbeat(lines)) is not None:
                    return sign, end
            return None, max(begin, end)
    except OSError:
        return None, 0


def _lines_reversed(text: BinaryIO, begin: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Whole lines between two places, and where they begin: a block from the end, then the one
    before it. A torn line at the end is left out: it is looked at once it is whole."""
    rest = b""  # the end of a line that begins in the block before
    while end > begin:
        start = max(begin, end - BLOCK)
        text.seek(start)
        block = text.read(end - start) + rest
        whole = block.rfind(b"\n") + 1
        first = block.find(b"\n") + 1 if start > begin else 0
        if whole:
            yield start + first, block[first:whole]
        end, rest = start, block[:first] if whole else block


def _last_heartbeat(lines: bytes) -> HeartbeatRecord | None:
    if any(name in lines for name in NAMES):
        for line in reversed(lines.splitlines(keepends=True)):
            event = decode(line)[0] if any(name in line for name in NAMES) else None
            if event is not None and event["event"] in SIGNS:
                return HeartbeatRecord.of(event)
    return None


def read_summary(folder: Path) -> dict[str, Any] | None:
    """The run's summary.json; None if there is none, or none that can be read."""
    try:
        summary = json.loads((Path(folder) / SUMMARY).read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as e:
        log.warning("%s: cannot be read: %s", Path(folder) / SUMMARY, e)
        return None
    return summary if isinstance(summary, dict) else None


def _modified_at(folder: Path) -> float:
    """When the run folder was last given or rid of something, as unix time; 0 without one."""
    try:
        return Path(folder).stat().st_mtime
    except OSError:
        return 0.0


class Heartbeat:
    """Beats when the run's loop turns: one that hangs is silent, and is shown as lost.

    Where there is no loop, while a cluster starts or last answers are waited for, a thread beats
    `by_itself`.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal, self._last = journal, 0.0
        self.by_itself = True
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._beat, name="heartbeat", daemon=True)
        self._thread.start()

    def turn(self) -> None:
        """Beat, if it is time."""
        if time.monotonic() - self._last > EVERY_S:
            self._last = time.monotonic()
            self._journal.heartbeat()

    def close(self) -> None:
        self._over.set()
        self._thread.join()

    def _beat(self) -> None:
        while not self._over.wait(EVERY_S):
            if self.by_itself:
                self._journal.heartbeat()
