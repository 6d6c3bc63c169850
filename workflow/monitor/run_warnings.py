"""Write the warnings of all of a run's processes to its journal, and log them in the driver.

They have a journal file of their own, so a resume does not roll them back.
"""

from __future__ import annotations

import logging
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from workflow.monitor.run_stats import WARNING, WarningList
from workflow.state.journal import FOLDER, Journal
from workflow.state.journal_reader import EventBatches
from workflow.system.warning_spool import (
    ONCE,
    SPOOL,
    UNLISTED,
    WarningHandler,
    receive_warnings,
    spool_folder,
)

log = logging.getLogger(__name__)

FILE = Path(FOLDER, "warnings.jsonl")  # in the run folder
DRIVER = "driver"
POLL_S = 0.5


class _Collector(WarningHandler):
    """Holds the warnings until the run has a folder, and from then on writes them at once."""

    def __init__(self) -> None:
        super().__init__()
        self.folder: Path | None = None
        self._held: list[tuple[str, str, str]] = []
        self._writing = False
        self._receiving = threading.Lock()

    def keep(self, text: str, kind: str = "") -> bool:
        of_this_run = _current.get() in (self, None)  # another thread may drive another run
        if of_this_run:
            self._add(DRIVER, text, kind)
        return False

    def receive(self) -> None:
        """Journal and log what the other processes have sent."""
        if self.folder is None:
            return
        with self._receiving:
            for process, text in receive_warnings(spool_folder(self.folder)):
                if self._add(process or DRIVER, text):
                    log.warning("%s", f"{process}: {text}" if process else text, extra=UNLISTED)

    def receive_until(self, ended: threading.Event) -> None:
        while not ended.wait(POLL_S):
            self.receive()

    def _add(self, process: str, text: str, kind: str = "") -> bool:
        # Each reader begins a stream's warning with its own name for the stream.
        key = text.partition(": ")[2] if text.endswith(ONCE) else text
        assert self.lock is not None
        with self.lock:
            if self._writing or not self._limiter.admits(key):  # a failed write logs an error
                return False
            self._held.append((process, text.removesuffix(ONCE), kind))
            self.flush()
        return True

    def flush(self) -> None:
        assert self.lock is not None
        with self.lock:
            if self.folder is None or not self._held:
                return
            if not os.path.isdir(
                self.folder
            ):  # it is away for a while, and must not be created again
                return
            self._writing = True
            try:
                with suppress(OSError), Journal(self.folder / FILE, "warnings") as journal:
                    for process, text, kind in self._held:
                        journal.write(WARNING, process=process, why=text, kind=kind)
                    self._held.clear()
            finally:
                self._writing = False


_current: ContextVar[_Collector | None] = ContextVar("warnings", default=None)


@contextmanager
def holding_warnings() -> Iterator[_Collector]:
    """Keep the warnings from planning a run, for a `journaling_warnings` within the body."""
    if (collector := _current.get()) is not None:
        yield collector
        return
    collector = _Collector()
    token = _current.set(collector)
    collector.install()
    try:
        yield collector
    finally:
        collector.uninstall()
        _current.reset(token)


@contextmanager
def journaling_warnings(folder: Path) -> Iterator[None]:
    """Write the warnings of this process, and those sent to it, to the journal of a run."""
    spool = spool_folder(folder)
    with suppress(OSError):  # the run reports a full disk itself
        spool.mkdir(parents=True, exist_ok=True)
    with holding_warnings() as collector:
        collector.folder = folder
        collector.flush()
        os.environ[SPOOL] = str(spool)
        ended = threading.Event()
        thread = threading.Thread(target=collector.receive_until, args=(ended,), daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
            collector.receive()
            collector.folder = None
            os.environ.pop(SPOOL, None)
            shutil.rmtree(spool, ignore_errors=True)


def read_warnings(folder: Path) -> WarningList:
    """Return the warnings of a run so far."""
    if (collector := _current.get()) is not None:
        collector.receive()
    found = WarningList()
    with suppress(OSError):
        for batch in EventBatches(folder / FILE):
            for event in batch:
                found.add(event)
    return found
