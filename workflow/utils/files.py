"""Files that commands write: where they may stand, and who may read them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from safetensors.numpy import save_file

from workflow.errors import ConfigError
from workflow.types import Array


def check_new_path(path: Path, option: str = "--out") -> Path:
    """The path; ConfigError if it is taken or cannot be made: before the work for it begins."""
    if os.path.exists(path):  # of Path, it raises where a folder is closed
        raise ConfigError(f"{option} {path}: wanted a new path, this one is taken. Give another.")
    above = next(folder for folder in path.absolute().parents if os.path.exists(folder))
    if not (above.is_dir() and os.access(above, os.W_OK | os.X_OK)):
        raise ConfigError(f"{option} {path}: cannot be made, since {above} is closed to writing.")
    return path


def save_arrays(
    arrays: Mapping[str, Array], file: Path, metadata: Mapping[str, str] | None = None
) -> None:
    """Write a safetensors file that others may read as any other file of the user.

    The library makes one for its owner alone, whatever the umask. Raises OSError, SafetensorError.
    """
    file.touch()
    mode = file.stat().st_mode
    save_file(dict(arrays), file, metadata=None if metadata is None else dict(metadata))
    file.chmod(mode)
