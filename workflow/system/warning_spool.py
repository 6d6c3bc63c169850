"""Capture a process's warnings, and pass them to the driver of its run.

Each warning becomes a small file in a spool folder, which the driver empties. A sender thus never
waits for the driver, and its warnings outlive it. A process that does not warn does no work.
"""

from __future__ import annotations

import json
import logging
import os
import re
import time
import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

SPOOL = "BILLOW_WARNINGS"  # environment variable: the spool folder, for child processes
PROCESS = "BILLOW_PROCESS"  # and the name under which they warn
UNLISTED = {"unlisted": True}  # `extra` of a log message that is not one of the run's warnings
ONCE = " (reported once)"
MAX_CHARACTERS = 2000
MAX_KINDS = 500  # further ones count as a single kind
BURST = 20  # warnings of one kind that pass at once
INTERVAL_S = 60.0  # between further ones
NUMBER = re.compile(r"(?<![A-Za-z_\d])-?\d+(\.\d+)?(e[-+]?\d+)?")


def kind_of(text: str) -> str:
    """Return the same key for all warnings that differ only in their numbers."""
    return NUMBER.sub("#", text)


def spool_folder(run_folder: Path) -> Path:
    """Return the folder in which warnings wait for the driver."""
    return run_folder / "journal" / "incoming"


class RepeatLimiter:
    """Lets each text pass once, and limits the rate of those that differ only in their numbers."""

    def __init__(self) -> None:
        self._texts: dict[str, set[str]] = {}  # by kind
        self._passed_at: dict[str, float] = {}

    def admits(self, text: str) -> bool:
        """Return whether to report this warning."""
        kind = kind_of(text)
        if kind not in self._texts and len(self._texts) >= MAX_KINDS:
            kind = ""
        texts = self._texts.setdefault(kind, set())
        too_soon = len(texts) >= BURST and time.monotonic() - self._passed_at[kind] < INTERVAL_S
        if too_soon or text in texts:
            return False
        texts.add(text)
        self._passed_at[kind] = time.monotonic()
        return True


class WarningHandler(logging.Handler, ABC):
    """Passes logged warnings and errors, and those of `warnings.warn`, to `keep`."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._limiter = RepeatLimiter()
        self._show = warnings.showwarning

    @abstractmethod
    def keep(self, text: str, kind: str = "") -> bool:
        """Handle a warning, and return whether another process will show it."""

    def install(self) -> None:
        """Begin to receive this process's warnings."""
        logging.root.addHandler(self)
        warnings.showwarning = self._show_python_warning

    def uninstall(self) -> None:
        """Undo `install`."""
        logging.root.removeHandler(self)
        if warnings.showwarning == self._show_python_warning:
            warnings.showwarning = self._show

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = record.getMessage()
        except Exception:  # a faulty format string must not end the run
            self.handleError(record)
            return
        if record.exc_info and (error := record.exc_info[1]):
            text += f": {type(error).__name__}: {error}"
        kind = str(getattr(record, "kind", ""))  # "lost NAME", if the journal has that fault too
        shown = not hasattr(record, "unlisted") and self.keep(text[:MAX_CHARACTERS], kind)
        if not shown and logging.lastResort and self._replaces_last_resort(record):
            logging.lastResort.handle(record)

    def _replaces_last_resort(self, record: logging.LogRecord) -> bool:
        """Return whether Python would have printed the record for lack of any handler."""
        logger = logging.getLogger(record.name)
        while logger.parent is not None and not logger.handlers:
            logger = logger.parent
        only_ours = all(isinstance(handler, WarningHandler) for handler in logger.handlers)
        return only_ours and logger.handlers[:1] == [self]

    def _show_python_warning(
        self,
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: Any = None,
        line: str | None = None,
    ) -> None:
        text = f"{category.__name__}: {message} ({Path(filename).name}:{lineno})"
        if not self.keep(text[:MAX_CHARACTERS]):
            self._show(message, category, filename, lineno, file, line)


class _Sender(WarningHandler):
    def __init__(self, spool: Path, process: str) -> None:
        super().__init__()
        self._spool = spool
        self._process = process

    def keep(self, text: str, kind: str = "") -> bool:
        if not self._limiter.admits(text):
            return True
        unfinished = self._spool / f"{time.time_ns()}-{os.urandom(6).hex()}"
        try:
            unfinished.write_text(json.dumps([self._process, text]))
            unfinished.rename(unfinished.with_suffix(".json"))
        except OSError:
            return False
        return True


def send_warnings(process: str = "", run_folder: Path | None = None) -> None:
    """Send the warnings of this process and its helpers to the driver, if its folder is in reach.

    Args:
        process: The name to show, such as "learner-0". The default is that of the parent process.
        run_folder: The default is the run of the parent process, if any.
    """
    spool = str(spool_folder(run_folder)) if run_folder else os.environ.get(SPOOL, "")
    if os.path.isdir(spool) and not sends_warnings():
        process = process or os.environ.get(PROCESS, "")
        os.environ.update({SPOOL: spool, PROCESS: process})
        _Sender(Path(spool), process).install()


def sends_warnings() -> bool:
    """Return whether this process's warnings reach a driver."""
    return any(isinstance(handler, _Sender) for handler in logging.root.handlers)


def receive_warnings(spool: Path) -> Iterator[tuple[str, str]]:
    """Remove the waiting warnings, and yield the process and text of each, oldest first."""
    with suppress(OSError):
        for file in sorted(spool.glob("*.json")):
            content = file.read_bytes()
            file.unlink()
            with suppress(ValueError, TypeError):
                process, text = json.loads(content)
                yield str(process), str(text)
