"""The process of one logger: python -m workflow.monitor.loggers.follower JOURNAL PROGRESS_FILE

Its input has a JSON line with the logger and the config and, unless the driver is killed, a later
one with the summary and the journal's final size.
"""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from filelock import FileLock

from workflow.monitor.loggers.delivery import Delivery
from workflow.monitor.loggers.metrics import StepMetrics
from workflow.monitor.loggers.progress import Entry, LoggerProgress
from workflow.state.journal import RollbackFilter, decode
from workflow.system.warning_spool import send_warnings

FLUSH_S = 1.0  # between calls of `flush`, after which the progress is saved
MAX_PAUSE_S = 10.0  # between attempts; the pause doubles with each failure
MAX_REFUSED = 20  # entries in a row, after which the rest waits in the journal
RETRIES = 5  # after the run's end, `FLUSH_S` apart
HUNG_S = 600.0  # without progress after the run's end, when nobody else would end this process
NICENESS = 5


class Follower:
    """Passes the entries of a journal to a logger, and repeats the calls that fail.

    The position is saved only after a successful `flush`, so the next start of the run sends
    whatever this process could not.
    """

    def __init__(
        self, journal: Path, file: Path, spec: dict[str, Any], config: dict[str, Any]
    ) -> None:
        self._journal, self._file, self._config = journal, file, config
        progress = self._progress = LoggerProgress.read(file)
        progress.errors, progress.error, progress.finished = 0, "", False
        progress.directory = progress.directory or os.getcwd()
        self._logger = Delivery(spec, journal.parents[1], progress)
        self._ended = threading.Event()
        self._summary: dict[str, Any] = {}
        self._final_size = 0
        self.accepted = 0  # entries
        self._unsent: list[Entry] = []
        self._flushed = True
        self._refused = 0  # new entries since the last accepted one
        self._move_to_progress()

    def run(self) -> None:
        """Serve the logger until it has all of the run, or still fails after the run's end."""
        self._save()
        pause_s = FLUSH_S
        while not self._ended.is_set():
            pause_s = FLUSH_S if self.catch_up() else min(2 * pause_s, MAX_PAUSE_S)
            self._ended.wait(pause_s)
        for left in reversed(range(RETRIES + 1)):
            complete = self.catch_up()
            if complete or (self._logger.started and not left):
                self._progress.finished = self._logger.finish(self._summary) and complete
            if self._progress.finished or not left:
                break
            time.sleep(FLUSH_S)
        self._save()

    def end(self, summary: dict[str, Any], size: int | None = None) -> None:
        """Announce the run's end, at `size` bytes of the journal. Any thread may call this."""
        self._summary, self._final_size = summary, self._size() if size is None else size
        self._ended.set()

    def catch_up(self) -> bool:
        """Send what is new and what was refused, and return whether the logger has all of it."""
        if not self._start() or not (self._flushed or self._flush()):
            return False
        self._unsent = [entry for entry in self._unsent if not self._send(entry)]
        flushed_at = time.monotonic()
        for entry in self._new_entries():
            if not self._send(entry):
                self._unsent.append(entry)
                self._refused += 1
            if self._refused >= MAX_REFUSED:
                break
            if time.monotonic() > flushed_at + FLUSH_S:
                if not self._flush():
                    return False
                flushed_at = time.monotonic()
        return self._flush() and not self._unsent

    def _start(self) -> bool:
        if not self._logger.started:
            self._logger.start(self._config)
            self._move_to_progress()
            self._save()
        return self._logger.started

    def _move_to_progress(self) -> None:
        self._position = self._offset = self._progress.offset  # `_offset` is between two steps
        self._step, self._unsent = self._progress.step, list(self._progress.unsent)
        self._metrics = StepMetrics(self._logger.every)

    def _size(self) -> int:
        if self._ended.is_set():
            return self._final_size
        return self._journal.stat().st_size if self._journal.exists() else 0

    def _new_entries(self) -> Iterator[Entry]:
        """Read to the end of the journal, omitting steps that are already rolled back."""
        if self._position >= (size := self._size()):
            return
        rollbacks = RollbackFilter.of(self._journal, start=self._position, end=size)
        with self._journal.open("rb") as lines:
            lines.seek(self._position)
            while self._position < size and (line := lines.readline()).endswith(b"\n"):
                event, entry = decode(line)[0], None
                if event is not None and not rollbacks.undoes(self._position, event):
                    entry = self._metrics.take(event)
                self._position += len(line)
                if not self._metrics.pending():
                    self._offset = self._position
                if entry is not None:
                    yield entry

    def _send(self, entry: Entry) -> bool:
        if accepted := self._logger.send(entry):
            self._step, self._refused = entry.step, 0
            self.accepted += 1
        return accepted

    def _flush(self) -> bool:
        self._flushed = self._logger.flush()
        if self._flushed:
            progress = self._progress
            progress.offset, progress.step = self._offset, self._step
            progress.unsent = list(self._unsent)
        self._save()
        return self._flushed

    def _save(self) -> None:
        with suppress(OSError):  # a full disk need not stop a tracker
            self._progress.write(self._file)


def _await_end(follower: Follower) -> None:
    """Pass on the run's end, and from then on end this process if the logger hangs."""
    line = _next_line()
    follower.end(**json.loads(line) if line.endswith(b"\n") else {"summary": {"status": "lost"}})
    while True:
        accepted = follower.accepted
        faulthandler.dump_traceback_later(HUNG_S, exit=True)
        while follower.accepted == accepted:
            time.sleep(FLUSH_S)


def _next_line() -> bytes:
    """Read without a buffer, whose lock a waiting thread would hold when the process exits."""
    with open(0, "rb", buffering=0, closefd=False) as pipe:
        return pipe.readline()


if __name__ == "__main__":
    os.nice(NICENESS)
    journal, file = (Path(word).absolute() for word in sys.argv[1:])
    given = json.loads(_next_line())
    send_warnings(f"logger {given['logger']['use']}", journal.parents[1])
    lock = FileLock(file.with_suffix(".lock"), fallback_to_soft=False)
    with suppress(OSError):  # some file systems have no locks
        lock.acquire()  # the logger of an earlier start may still be sending
    follower = Follower(journal, file, given["logger"], given["config"])
    threading.Thread(target=_await_end, args=(follower,), daemon=True).start()
    follower.run()
