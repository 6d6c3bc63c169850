"""Locate an error in the user's own code."""

from __future__ import annotations

import sysconfig
import traceback
from pathlib import Path

from workflow.plugins import SHIPPED, shorten


def describe_error(error: BaseException) -> str:
    """Return an error's type and message, and its last lines outside Billow and the libraries."""
    root = Path(__file__).parents[2]
    libraries = [sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")]
    skipped = [*map(Path, libraries), *(root / package for package in SHIPPED)]
    own = [
        f'  File "{frame.filename}", line {frame.lineno}, in {frame.name}\n    {frame.line}'
        for frame in traceback.extract_tb(error.__traceback__)
        if frame.line and not any(Path(frame.filename).is_relative_to(path) for path in skipped)
    ]
    return "\n".join([f"{type(error).__name__}: {shorten(str(error), 600)}", *own[-3:]])
