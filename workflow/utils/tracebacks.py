"""Locate an error in the user's own code."""

from __future__ import annotations

import re
import sysconfig
import traceback
from pathlib import Path

from workflow.errors import BillowError
from workflow.plugins import SHIPPED, shorten

FRAME = re.compile(r'^  File "(?P<file>[^"\n]+)", line \d+, in .+\n    \S.*', re.MULTILINE)
LINES = 3


def describe_error(error: BaseException) -> str:
    """Return an error's type and message, and its last lines outside Billow and the libraries."""
    return "\n".join([f"{type(error).__name__}: {shorten(str(error), 600)}", *user_lines(error)])


def is_explained(error: BaseException) -> bool:
    """Return whether `describe_error` says enough, so that no traceback is needed."""
    return isinstance(error, BillowError) or bool(user_lines(error))


def user_lines(error: BaseException) -> list[str]:
    """Return the innermost traceback entries in the user's files that the message does not quote.

    The traceback of another process counts too, if the error's cause holds it as text.
    """
    root = Path(__file__).parents[2]
    libraries = [sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")]
    skipped = [*map(Path, libraries), *(root / package for package in SHIPPED)]
    text = "".join(traceback.format_tb(error.__traceback__))
    if error.__cause__ is not None:
        text += "".join(traceback.format_exception(error.__cause__, chain=False))
    own = [
        frame[0]
        for frame in FRAME.finditer(text)
        if not any(Path(frame["file"]).is_relative_to(path) for path in skipped)
    ]
    return [entry for entry in own[-LINES:] if entry not in str(error)]
