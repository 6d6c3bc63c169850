"""Write commands that a user can paste into a shell."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from contextlib import suppress
from pathlib import Path


def billow_command(*words: str | Path) -> str:
    """Return a quoted `billow` command, which also works if its environment is not activated."""
    program = ["billow"] if shutil.which("billow") else [sys.executable, "-m", "billow"]
    arguments = [short_path(word) if isinstance(word, Path) else word for word in words]
    return shlex.join([*program, *arguments])


def short_path(path: Path) -> str:
    """Return a path relative to the current folder if it lies in there, and otherwise whole."""
    with suppress(ValueError, OSError):
        relative = str(path.absolute().relative_to(os.getcwd()))
        return str(path.absolute()) if relative.startswith(("-", "~")) else relative
    return str(path)
