"""Print log messages so that a live display does not erase them."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

from workflow.errors import sanitise_text
from workflow.system.warning_spool import ONCE


class SanitisingFormatter(logging.Formatter):
    """A log formatter that strips terminal control characters, which a stream could inject."""

    def format(self, record: logging.LogRecord) -> str:
        return sanitise_text(super().format(record))


class _StandardError:
    """Writes to the current `sys.stderr`, which a live display replaces to print above itself."""

    def write(self, text: str) -> None:
        sys.stderr.write(text)

    def flush(self) -> None:
        sys.stderr.flush()


class RepeatedWarnings(logging.Filter):
    """Hide a stream warning that another reader of the same data has already given."""

    def __init__(self) -> None:
        super().__init__()
        self._shown: set[str] = set()

    def filter(self, record: logging.LogRecord) -> bool:
        text = record.getMessage().partition(": ")[2]  # without the reader's name for the stream
        if text in self._shown:
            return False
        if text.endswith(ONCE):
            self._shown.add(text)
        return True


def configure_logging(*, verbose: bool) -> None:
    """Print warnings to standard error; if `verbose`, also details and their modules."""
    handler = logging.StreamHandler(_StandardError())
    handler.addFilter(RepeatedWarnings())
    if not verbose:
        handler.addFilter(_adds_to_final_block)
    origin = " %(name)s" if verbose else ""
    handler.setFormatter(SanitisingFormatter(f"%(levelname)s{origin}: %(message)s"))
    logging.basicConfig(level=logging.INFO if verbose else logging.WARNING, handlers=[handler])


def _adds_to_final_block(record: logging.LogRecord) -> bool:
    is_reason_of_failure = record.levelno >= logging.ERROR and hasattr(record, "unlisted")
    return bool(record.exc_info) or not is_reason_of_failure


@contextmanager
def handlers_redirected(old: TextIO, new: TextIO) -> Iterator[None]:
    """Move the log handlers of libraries, such as PyTorch's, to the stream of a live display."""
    _move_handlers(old, new)
    try:
        yield
    finally:
        _move_handlers(new, old)


def _move_handlers(old: TextIO, new: TextIO) -> None:
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        for handler in logger.handlers if isinstance(logger, logging.Logger) else ():
            if isinstance(handler, logging.StreamHandler) and vars(handler).get("stream") is old:
                handler.setStream(new)
