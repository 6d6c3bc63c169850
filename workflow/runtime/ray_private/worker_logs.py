"""Find the workers that die before they register with their raylet.

Ray has no event for this. The raylet waits out its whole registration timeout and then tries again,
forever, while the actor appears to be starting. If Ray's logs have another form, nothing is found.
"""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from workflow.system.processes import is_alive

STARTED = re.compile(r"Started worker process with pid (\d+).* worker_id=(\w+)")
REGISTERED = "Initializing worker at address"  # in the worker's own log
NATIVE_STACK = re.compile(r"^\*\*\* StackTrace|\(\S*\+0x\w+\) \[0x\w+\]|\(\) \[0x\w+\]|^\s+@ ")
LAST_LINES = 6
LINE_CHARACTERS = 500
READ_BYTES = 2**16


@dataclass(frozen=True)
class _Worker:
    pid: int
    id: str
    errors_from: int  # the size of raylet.err before this worker started

    def files(self, folder: Path, prefix: str, suffix: str) -> list[Path]:
        """Return its files of one kind. Those of a fork carry another process ID."""
        return [*folder.glob(f"{prefix}-{self.id}[-_]*{suffix}")]


class WorkerLogs:
    """Follows the workers that the raylet with this log folder starts from now on."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._read_bytes = _size(folder / "raylet.out")
        self._error_bytes = _size(folder / "raylet.err")
        self._starting: list[_Worker] = []

    def failed_start(self) -> str:
        """Describe a worker that has died while starting since the last call, or return "".

        The workers that were starting beside it belong to the same incident, and are not reported.
        """
        waiting = []
        for worker in [*self._starting, *self._new_workers()]:
            alive = is_alive(worker.pid)  # first, so that a dead worker's log is complete
            if self._has_registered(worker):
                continue
            if not alive:
                self._starting = []
                return self._describe(worker)
            waiting.append(worker)
        self._starting = waiting
        return ""

    def _new_workers(self) -> list[_Worker]:
        errors_from = self._error_bytes
        self._error_bytes = _size(self._folder / "raylet.err")
        log = self._folder / "raylet.out"
        size = _size(log)
        if size < self._read_bytes:  # it was rotated
            self._read_bytes = 0
        if size == self._read_bytes:
            return []
        with log.open("rb") as file:
            file.seek(self._read_bytes)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(lines + newline)
        found = STARTED.findall(lines.decode(errors="replace"))
        return [_Worker(int(pid), worker_id, errors_from) for pid, worker_id in found]

    def _has_registered(self, worker: _Worker) -> bool:
        for log in worker.files(self._folder, "python-core-*worker", ".log"):
            with log.open(errors="replace") as file:
                if REGISTERED in file.read(READ_BYTES):
                    return True
        return False

    def _describe(self, worker: _Worker) -> str:
        # A worker writes to the raylet's file until it opens its own.
        output = _tail(self._folder / "raylet.err", worker.errors_from)
        output += "".join(_tail(file, 0) for file in worker.files(self._folder, "*worker", ".err"))
        lines = [line for line in output.splitlines() if line and not NATIVE_STACK.search(line)]
        text = f"A Ray worker on {socket.gethostname()} died while starting."
        if not lines:
            return f"{text} It printed nothing. Check `dmesg` for a lack of memory."
        last = "\n".join(line[:LINE_CHARACTERS] for line in lines[-LAST_LINES:])
        return f"{text} Its last lines:\n{last}"


def _size(file: Path) -> int:
    try:
        return os.path.getsize(file)
    except OSError:
        return 0


def _tail(file: Path, start: int) -> str:
    with suppress(OSError), file.open("rb") as opened:
        opened.seek(max(start, _size(file) - READ_BYTES))
        return opened.read().decode(errors="replace")
    return ""
