"""Scan a BP series in a helper process.

A flipped bit in the metadata can crash or hang ADIOS2. The helper turns that into a DataError.
"""

from __future__ import annotations

import logging
import os
import sys
import tempfile
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.errors import BillowError, DataError
from workflow.streams.readers.probe import RecordingInfo, RecordingScan
from workflow.system.process.helper import HelperLost, HelperProcess
from workflow.system.process.service import Service

if TYPE_CHECKING:
    from workflow.streams.layouts.spec import SourceLayout

log = logging.getLogger(__name__)

SILENCE_S = 60.0  # timeout for each iteration
CALL_S = 0.5  # how long one call keeps scanning; a round trip per iteration would slow it down
COPY_BELOW_BYTES = 2**26  # the result outlives the helper, and should not keep its memory


def describe_in_subprocess(
    path: Path | str,
    engine: str,
    *,
    silence_s: float = SILENCE_S,
    layout: SourceLayout | None = None,
) -> RecordingInfo:
    """Do what `probe.describe` does in a helper process. Raise DataError if that dies or hangs."""
    # The helper notes each iteration in a file, which is still there if it crashes.
    with tempfile.NamedTemporaryFile("w+") as position:
        try:
            helper = HelperProcess(ScanService, quiet=True, copy_below_bytes=COPY_BELOW_BYTES)
            with closing(helper):
                arguments = (path, engine, layout, position.name)
                helper.call(ScanService.open, *arguments, timeout_s=silence_s)
                return _scan_to_end(helper, silence_s)
        except HelperLost as e:
            last = position.read().strip() or "none"
            raise DataError(
                f"{path}: ADIOS2 cannot read this BP series: the process scanning it ended ({e}; "
                f"last iteration read: {last}). The file is damaged: copy it again, or read only "
                "the earlier iterations."
            ) from e


def _scan_to_end(helper: HelperProcess[ScanService], silence_s: float) -> RecordingInfo:
    while True:
        progress = helper.call(ScanService.advance, timeout_s=silence_s + CALL_S)
        for level, message in progress.log:
            log.log(level, "%s", message)
        if isinstance(progress.outcome, BillowError):
            raise progress.outcome
        if progress.outcome is not None:
            return progress.outcome


@dataclass(frozen=True)
class ScanProgress:
    """One part of a scan.

    Attributes:
        outcome: How the scan ended, or None if it goes on.
        log: The level and text of the messages that were logged meanwhile.
    """

    outcome: RecordingInfo | BillowError | None
    log: list[tuple[int, str]]


class ScanService(Service):
    """The `RecordingScan` in the helper process."""

    def __init__(self) -> None:
        self._log = BufferingHandler(sys.maxsize)
        logging.basicConfig(handlers=[self._log], level=logging.WARNING)

    def open(
        self, path: Path | str, engine: str, layout: SourceLayout | None, position_file: str
    ) -> None:
        self._path = path
        self._position = os.open(position_file, os.O_WRONLY)
        self._scan = RecordingScan(path, engine, layout)

    def advance(self) -> ScanProgress:
        outcome: RecordingInfo | BillowError | None
        try:
            outcome = self._scan_for_a_while()
        except Exception as e:  # the owner needs the log in this case too
            outcome = self.explain(e)
        if outcome is not None:
            self._scan.close()
        messages = [(record.levelno, record.getMessage()) for record in self._log.buffer]
        self._log.flush()
        return ScanProgress(outcome, messages)

    def _scan_for_a_while(self) -> RecordingInfo | None:
        until = time.monotonic() + CALL_S
        while time.monotonic() < until:
            number = self._scan.advance()
            if number is None:
                return self._scan.result()
            with suppress(OSError):  # on a full disk, only an error message loses detail
                os.pwrite(self._position, f"{number:<20}".encode(), 0)
        return None

    def explain(self, error: Exception) -> BillowError:
        if isinstance(error, BillowError):
            return error
        return DataError(f"{self._path}: cannot be read: {type(error).__name__}: {error}")
