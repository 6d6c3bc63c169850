"""Path checks and permissions for output files."""

from __future__ import annotations

import itertools
import os
import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from numpy.typing import NDArray
from safetensors.numpy import save_file

from workflow.errors import ConfigError

GROUP_AND_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def check_new_path(path: Path, option: str = "--out") -> Path:
    """Return `path`, or raise ConfigError if it exists or cannot be created."""
    if os.path.exists(path):  # Path.exists raises on an inaccessible folder
        raise ConfigError(f"{option} {path}: the path already exists. Choose a new one.")
    above = nearest_existing(path.absolute())
    if not (above.is_dir() and os.access(above, os.W_OK | os.X_OK)):
        raise ConfigError(f"{option} {path} cannot be created: {above} is not a writable folder.")
    return path


def nearest_existing(path: Path) -> Path:
    """Return a path if it exists, or else the closest folder above it that does."""
    return next(each for each in (path, *path.parents) if os.path.exists(each))


def dated_path(folder: Path, name: str) -> Path:
    """Return the unused path `folder/<name>-<time>`, with a number if that second is taken."""
    base = f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    names = itertools.chain([base], (f"{base}-{n}" for n in itertools.count(2)))
    return next(folder / each for each in names if not os.path.lexists(folder / each))


@contextmanager
def replacing(file: Path) -> Iterator[Path]:
    """Yield a path to write, which then replaces `file`. That survives a full disk or a kill."""
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        yield temporary
        temporary.replace(file)
    finally:
        temporary.unlink(missing_ok=True)


def make_private(target: Path | int) -> None:
    """Leave a file, a folder or the file of a descriptor to its owner alone."""
    mode = stat.S_IMODE(os.stat(target).st_mode)
    if mode & GROUP_AND_OTHERS:
        os.chmod(target, mode & ~GROUP_AND_OTHERS)


def make_log_private(descriptor: int) -> None:
    """Prepare for printing a token: if the output goes to a file, nobody else may read that."""
    with suppress(OSError):  # it is closed, or another user has chosen it
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            make_private(descriptor)


def save_arrays(arrays: Mapping[str, NDArray[Any]], file: Path) -> None:
    """Write a safetensors file with permissions that follow the umask.

    The library alone would make the file private to its owner.

    Raises:
        OSError, SafetensorError: The file cannot be written.
    """
    file.touch()
    mode = file.stat().st_mode
    save_file(dict(arrays), file)
    file.chmod(mode)
