"""The process of one logger: python -m workflow.loggers.follower JOURNAL PROGRESS_FILE

Its input has a JSON line with the logger and the config and, unless the driver is killed, a later
one with the summary and the journal's final size.
"""

from __future__ import annotations

import faulthandler
import fcntl
import json
import logging
import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from workflow import plugins
from workflow.loggers.metrics import StepMetrics
from workflow.loggers.progress import LoggerProgress
from workflow.state import images
from workflow.state.journal import Event, decode
from workflow.utils.tracebacks import describe_error

log = logging.getLogger(__name__)

POLL_S = 0.2
SAVE_S = 2.0  # between calls of `flush`, after which the progress is saved
HUNG_S = 600.0  # in one call after the run's end, when nobody else would end this process
TRACEBACKS = 10  # that are written to the log
NICENESS = 5


class Follower:
    """Passes the steps in a journal to a logger."""

    def __init__(self, journal: Path, file: Path) -> None:
        self._journal, self._file, self._saved_at = journal, file, time.monotonic()
        self._progress = LoggerProgress.read(file)
        self._progress.errors, self._progress.error = 0, ""
        self._end: dict[str, Any] | None = None
        self._logger: Any = None

    def run(self, spec: dict[str, Any], config: dict[str, Any]) -> None:
        """Serve the logger until it has all of the run. One that cannot start gets nothing."""
        threading.Thread(target=self._await_end, daemon=True).start()
        self._progress.write(self._file)
        try:
            self._logger = plugins.Call.of(spec, "loggers")()
        except Exception as e:
            self._failed("construction", e)
        self._call("start", config, self._progress.run_id)
        if not self._progress.errors:
            self._follow()
            assert self._end is not None
            self._call("finish", self._end["summary"])
        self._progress.write(self._file)

    def _await_end(self) -> None:
        line = _next_line()
        lost = {"summary": {"status": "lost"}, "size": self._size()}
        self._end = json.loads(line) if line.endswith(b"\n") else lost
        faulthandler.dump_traceback_later(HUNG_S, exit=True)

    def _size(self) -> int:
        return self._journal.stat().st_size if self._journal.exists() else 0

    def _follow(self) -> None:
        steps, position = StepMetrics(), self._progress.offset
        while True:
            end = self._end
            if position < (size := self._size() if end is None else end["size"]):
                position = self._read(steps, position, size)
            if end is not None:
                self._save()
                return
            if time.monotonic() > self._saved_at + SAVE_S:
                self._save()
            time.sleep(POLL_S)

    def _read(self, steps: StepMetrics, position: int, size: int) -> int:
        with self._journal.open("rb") as lines:
            lines.seek(position)
            while position < size and (line := lines.readline()).endswith(b"\n"):
                position += len(line)
                if (event := decode(line)[0]) is not None and (found := steps.take(event)):
                    self._call("log", *found)
                    self._progress.step = found[0]
                elif event is not None and event["event"] == images.EVENT:
                    self._log_image(event)
                if not steps.pending():
                    self._progress.offset = position
                if time.monotonic() > self._saved_at + SAVE_S:
                    self._save()
        return position

    def _log_image(self, event: Event) -> None:
        path = images.find_image(self._journal.parents[1], event.get("file"))
        if path is not None:
            self._call("log_image", event["step"], f"callbacks/{event['name']}", path)

    def _save(self) -> None:
        self._call("flush")
        self._progress.write(self._file)
        self._saved_at = time.monotonic()

    def _call(self, method: str, *arguments: Any) -> None:
        if self._end is not None:
            faulthandler.dump_traceback_later(HUNG_S, exit=True)
        try:
            getattr(self._logger, method, lambda *_: None)(*arguments)
        except Exception as e:  # a tracker's server may come back
            self._failed(method, e)

    def _failed(self, where: str, error: Exception) -> None:
        progress = self._progress
        progress.errors += 1
        progress.error = progress.error or f"{where} raised {describe_error(error)}"
        if progress.errors <= TRACEBACKS:
            log.error("%s raised", where, exc_info=error)


def _next_line() -> bytes:
    """Read without a buffer, whose lock a waiting thread would hold when the process exits."""
    with open(0, "rb", buffering=0, closefd=False) as pipe:
        return pipe.readline()


if __name__ == "__main__":
    os.nice(NICENESS)
    journal, file = map(Path, sys.argv[1:])
    given = json.loads(_next_line())
    with file.with_suffix(".lock").open("w") as lock:
        with suppress(OSError):  # some file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)  # the logger of an earlier start may still be sending
        Follower(journal, file).run(given["logger"], given["config"])
