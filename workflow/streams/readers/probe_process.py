"""Scan a BP series in a helper process.

A flipped bit in the metadata can crash or hang ADIOS2. The helper turns that into a DataError.
"""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.errors import BillowError, DataError
from workflow.process.helper import HelperLost, HelperProcess
from workflow.process.service import Service
from workflow.streams.readers.probe import RecordingInfo, RecordingScan

if TYPE_CHECKING:
    from workflow.streams.layouts.spec import SourceLayout

log = logging.getLogger(__name__)

SILENCE_S = 60.0  # timeout for each iteration
COPY_BELOW_BYTES = 2**26  # the result outlives the helper, and should not keep its memory


def describe_in_subprocess(
    path: Path | str,
    engine: str,
    *,
    silence_s: float = SILENCE_S,
    layout: SourceLayout | None = None,
) -> RecordingInfo:
    """Do what `probe.describe` does in a helper process. Raise DataError if that dies or hangs."""
    last: int | str = "none"
    try:
        helper = HelperProcess(ScanService, quiet=True, copy_below_bytes=COPY_BELOW_BYTES)
        with closing(helper):
            helper.call(ScanService.open, path, engine, layout, timeout_s=silence_s)
            while True:
                progress = helper.call(ScanService.advance, timeout_s=silence_s)
                for level, message in progress.log:
                    log.log(level, "%s", message)
                if isinstance(progress.outcome, RecordingInfo):
                    return progress.outcome
                if isinstance(progress.outcome, BillowError):
                    raise progress.outcome
                last = progress.outcome
    except HelperLost as e:
        raise DataError(
            f"{path}: ADIOS2 cannot read this BP series: the process scanning it ended ({e}; last "
            f"iteration read: {last}). The file is damaged: copy it again, or read only the "
            "earlier iterations."
        ) from e


@dataclass(frozen=True)
class ScanProgress:
    """One step of a scan.

    Attributes:
        outcome: The number of the iteration that was scanned, or how the scan ended.
        log: The level and text of the messages that were logged meanwhile.
    """

    outcome: int | RecordingInfo | BillowError
    log: list[tuple[int, str]]


class ScanService(Service):
    """The `RecordingScan` in the helper process."""

    def __init__(self) -> None:
        self._log = _LogCollector()
        logging.basicConfig(handlers=[self._log], level=logging.WARNING)

    def open(self, path: Path | str, engine: str, layout: SourceLayout | None) -> None:
        self._path = path
        self._scan = RecordingScan(path, engine, layout)

    def advance(self) -> ScanProgress:
        outcome: int | RecordingInfo | BillowError
        try:
            number = self._scan.advance()
            outcome = self._scan.result() if number is None else number
        except Exception as e:  # the owner needs the log in this case too
            outcome = self.explain(e)
        if not isinstance(outcome, int):
            self._scan.close()
        return ScanProgress(outcome, self._log.take())

    def explain(self, error: Exception) -> BillowError:
        if isinstance(error, BillowError):
            return error
        return DataError(f"{self._path}: cannot be read: {type(error).__name__}: {error}")


class _LogCollector(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self._messages: list[tuple[int, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        self._messages.append((record.levelno, record.getMessage()))

    def take(self) -> list[tuple[int, str]]:
        messages = self._messages
        self._messages = []
        return messages
