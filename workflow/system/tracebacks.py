"""Locate an error in the user's own code."""

from __future__ import annotations

import re
import sys
import sysconfig
import traceback
from pathlib import Path

from workflow.errors import BillowError, context_of

SHIPPED = ("learners", "transforms", "producers", "workflow")  # packages with built-in plug-ins

FRAME = re.compile(r'^  File "(?P<file>[^"\n]+)", line \d+, in .+\n    \S.*', re.MULTILINE)
LINES = 3


def describe_error(error: BaseException) -> str:
    """Return an error's type and message, and its last lines outside Billow and the libraries."""
    message = f"{type(error).__name__}: {shorten(str(error), 600)}"
    return "\n".join([message, *user_lines(error), *context_of(error)])


def print_fatal_error(error: BaseException) -> None:
    """End a process's log with an error in one line. The driver quotes the log's last line."""
    if not isinstance(error, BillowError):
        traceback.print_exception(error)
    sys.stdout.flush()
    sys.stderr.write(" ".join(describe_error(error).split()) + "\n")


def is_explained(error: BaseException) -> bool:
    """Return whether `describe_error` says enough, so that no traceback is needed."""
    return isinstance(error, BillowError) or bool(user_lines(error) or context_of(error))


def is_users_file(file: str) -> bool:
    """Return whether a source file lies outside Billow and the installed libraries."""
    root = Path(__file__).parents[2]
    libraries = [sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")]
    skipped = [*map(Path, libraries), *(root / package for package in SHIPPED)]
    return not any(Path(file).is_relative_to(path) for path in skipped)


def user_lines(error: BaseException) -> list[str]:
    """Return the innermost traceback entries in the user's files that the message does not quote.

    The traceback of another process counts too, if the error's cause holds it as text.
    """
    text = "".join(traceback.format_tb(error.__traceback__))
    if error.__cause__ is not None:
        text += "".join(traceback.format_exception(error.__cause__, chain=False))
    return [entry for entry in quoted_user_lines(text)[-LINES:] if entry not in str(error)]


def quoted_user_lines(text: str) -> list[str]:
    """Return the entries of a traceback's text that are in the user's files."""
    return [frame[0] for frame in FRAME.finditer(text) if is_users_file(frame["file"])]


def shorten(text: str, limit: int = 240) -> str:
    """Cut the middle out of a text that is too long for an error message."""
    return text if len(text) <= limit else f"{text[: limit // 2]}...{text[-limit // 2 :]}"
