"""Write a run's heartbeat, and determine its status from its summary or journal.

A running driver journals a heartbeat every second. A killed run leaves no summary or end event; it
is reported as `lost` once its heartbeat stops or its process no longer exists.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from workflow.migrations.summaries import current_summary
from workflow.state.divergence import describe_divergence
from workflow.state.journal import HEARTBEAT, Event, Journal, decode, run_file
from workflow.state.journal_reader import lines_reversed
from workflow.system.processes import is_alive, machine_id, process_identity

log = logging.getLogger(__name__)

Ending = Literal["ended", "stopped", "failed"]

SUMMARY = "summary.json"
ENDINGS: tuple[Ending, ...] = ("ended", "stopped", "failed")
LIMITS = ("limits.max_steps", "validation.patience")
END = "run/end"
SIGNS = (HEARTBEAT, "run/start", END)
NAMES = [name.encode() for name in SIGNS]
MOST = 2**26  # bytes at the end of a journal that are searched for a heartbeat
LISTEN_S = 5.0  # how long to wait for a heartbeat from another machine

EVERY_S = 1.0


@dataclass(frozen=True, kw_only=True)
class RunStatus:
    """The state of a run and the evidence for it."""

    state: Literal["queued", "requeued", "running", "waiting", "ended", "stopped", "failed", "lost"]
    why: str
    over: bool = True  # the state is final; an unresponsive run with a live process may recover
    kind: str = field(default="", compare=False)  # of its summary
    shown: str = field(default="", compare=False)  # see `ending_word`

    @property
    def word(self) -> str:
        """What the page and the terminal call the state."""
        return self.shown or self.state


WithJob = Callable[[Path, RunStatus], RunStatus]  # adds what a scheduler knows of a run folder


def without_job(folder: Path, status: RunStatus) -> RunStatus:
    """The `WithJob` that asks no scheduler."""
    return status


def ending_word(summary: Mapping[str, Any]) -> str:
    """Return what people are told of a finished run. One that stopped at a limit has ended."""
    status = str(summary.get("status"))
    if describe_divergence(summary):
        return "diverged"
    return "ended" if status == "stopped" and not summary.get("signal") else status


@dataclass(frozen=True, kw_only=True)
class HeartbeatRecord:
    """A heartbeat, start or end event of the driver."""

    t: float  # by the clock of its machine
    pid: int | None = None
    born: str | None = None
    host: str | None = None
    machine: str | None = None
    end: str | None = None  # the final status, for an end event
    why: str = ""  # of the end; in a heartbeat, what the run is waiting for

    @classmethod
    def of(cls, event: Event) -> HeartbeatRecord:
        """Build a record from an event, ignoring fields of the wrong type."""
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
        """Return whether the driver's process belongs to this machine."""
        if self.machine is not None:
            return self.machine == machine_id()
        return self.host in (None, socket.gethostname())


class LivenessMonitor:
    """Reports a run's status from its summary or, without one, its latest heartbeat.

    Another machine's clock may be wrong, so repeated queries use the local time at which new
    heartbeats were observed.
    """

    def __init__(self, folder: Path, *, silence_s: float = 30.0) -> None:
        self._folder, self._silence_s = Path(folder), silence_s
        self._sign: HeartbeatRecord | None = None
        self._read = 0  # journal bytes already searched
        self._first_at: float | None = None  # local Unix time of the first query
        self._new_at: float | None = None  # when a new heartbeat was last observed

    def state(self, now: float) -> RunStatus:
        """Return the status at Unix time `now`."""
        self._look(now)
        state = self._judge(now)
        if state.state == "lost":  # check again: it may just have written its summary and exited
            return self._judge(now)
        return state

    def _look(self, now: float) -> None:
        """Read the latest heartbeat written since the last call."""
        sign, self._read = _newest_heartbeat(run_file(self._folder), self._read)
        if sign is not None:
            self._sign = sign
            self._new_at = None if self._first_at is None else now
        elif not self._read:  # the journal may have been deleted
            self._sign = None
        if self._first_at is None:
            self._first_at = now

    def _judge(self, now: float) -> RunStatus:
        summary, sign = read_summary(self._folder), self._sign
        if summary is not None:
            status = summary.get("status")
            if status in ENDINGS:
                why = str(summary.get("reason") or "no more data")
                kind, word = summary["kind"], ending_word(summary)
                return RunStatus(state=status, why=why, kind=kind, shown=word)
            return RunStatus(state="failed", why=f"summary.json has the unknown status {status!r}")
        if sign is None:
            if not os.path.exists(self._folder):
                return RunStatus(state="lost", why="its folder does not exist")
            if now - _modified_at(self._folder) <= self._silence_s:
                return RunStatus(state="running", why="starting", over=False)
            return RunStatus(state="lost", why="no heartbeat in the journal")
        if sign.end in ENDINGS:
            return RunStatus(state=sign.end, why=sign.why or "according to the journal")
        status = self._here(sign, now) if sign.here() else self._elsewhere(sign, now)
        if status.state == "running" and sign.why:
            return RunStatus(state="waiting", why=sign.why, over=False)
        return status

    def _here(self, sign: HeartbeatRecord, now: float) -> RunStatus:
        if sign.pid is not None and not is_alive(sign.pid, sign.born):
            return RunStatus(state="lost", why=f"process {sign.pid} exited without a summary")
        if now - sign.t <= self._silence_s:
            return RunStatus(state="running", why=f"process {sign.pid}", over=False)
        why = f"no heartbeat for {now - sign.t:.0f} s"
        if sign.pid is None:
            return RunStatus(state="lost", why=why)
        if is_inline(self._folder):  # its loop stands still while the user's code runs
            why = f"a call of the simulation or of training has lasted {now - sign.t:.0f} s"
            return RunStatus(state="waiting", why=f"{why} in process {sign.pid}", over=False)
        return RunStatus(state="lost", why=f"{why}, but process {sign.pid} is alive", over=False)

    def _elsewhere(self, sign: HeartbeatRecord, now: float) -> RunStatus:
        """Assess a remote run, trusting its clock only until local observations suffice."""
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
    """Return a run's status at Unix time `now`, from a single check."""
    return LivenessMonitor(folder).state(now)


def confirmed_status(folder: Path) -> RunStatus:
    """Return a run's status, waiting up to 2 * LISTEN_S for a heartbeat if it seems lost."""
    pulse = LivenessMonitor(folder)
    until = time.monotonic() + 2 * LISTEN_S
    while (state := pulse.state(time.time())).state == "lost" and not state.over:
        if time.monotonic() > until:
            break
        time.sleep(0.2)
    return state


def _newest_heartbeat(file: Path, begin: int) -> tuple[HeartbeatRecord | None, int]:
    """Return the latest heartbeat after offset `begin`, and the offset searched up to."""
    try:
        with file.open("rb") as text:
            size = os.fstat(text.fileno()).st_size
            begin = begin if begin <= size else 0  # it was replaced
            end = 0
            for place, lines in lines_reversed(text, max(begin, size - MOST), size):
                end = max(end, place + len(lines))
                if (sign := _last_heartbeat(lines)) is not None:
                    return sign, end
            return None, max(begin, end)
    except OSError:
        return None, 0


def _last_heartbeat(lines: bytes) -> HeartbeatRecord | None:
    if any(name in lines for name in NAMES):
        for line in reversed(lines.splitlines(keepends=True)):
            event = decode(line)[0] if any(name in line for name in NAMES) else None
            if event is not None and event["event"] in SIGNS:
                return HeartbeatRecord.of(event)
    return None


def read_summary(folder: Path) -> dict[str, Any] | None:
    """Return the run's summary.json, or None if it is missing or unreadable."""
    try:
        summary = json.loads((Path(folder) / SUMMARY).read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as e:
        log.warning("%s: cannot be read: %s", Path(folder) / SUMMARY, e)
        return None
    return current_summary(summary) if isinstance(summary, dict) else None


def is_inline(folder: Path) -> bool:
    """Return whether a run was last started with `--inline`."""
    try:
        manifest = json.loads((folder / "manifest.json").read_bytes())
    except OSError, ValueError, RecursionError:
        return False
    return isinstance(manifest, dict) and manifest.get("inline") is True


def _modified_at(folder: Path) -> float:
    """Return the folder's modification time as Unix time, or 0 if it does not exist."""
    try:
        return Path(folder).stat().st_mtime
    except OSError:
        return 0.0


class Heartbeat:
    """Writes heartbeats from the run loop, so that a hung run is reported as lost.

    While `by_itself` is set, a background thread writes them. This covers cluster start-up and
    shutdown, when the loop is not running. It also writes them while `blocked_by`, given the
    seconds since the loop's last heartbeat, describes a call in which the loop stands still.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal, self._last = journal, 0.0
        self.by_itself = True
        self.blocked_by: Callable[[float], str] = lambda waited_s: ""
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._beat, name="heartbeat", daemon=True)
        self._thread.start()

    def due(self) -> bool:
        """Return whether `turn` would write a heartbeat."""
        return time.monotonic() - self._last > EVERY_S

    def turn(self, shortage: str = "") -> None:
        """Write a heartbeat if one is due. With a `shortage`, the run is reported as waiting."""
        if self.due():
            self._last = time.monotonic()
            if shortage:
                self._journal.write(HEARTBEAT, **process_identity(), why=shortage)
            else:
                self._journal.heartbeat()

    def close(self) -> None:
        self._over.set()
        self._thread.join()

    def _beat(self) -> None:
        while not self._over.wait(EVERY_S):
            waited_s = time.monotonic() - self._last
            if self.by_itself:
                self._journal.heartbeat()
            elif why := self.blocked_by(waited_s):
                self._journal.write(HEARTBEAT, **process_identity(), why=why)
