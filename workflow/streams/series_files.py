"""Find the files and engine of a recorded series from file names alone."""

from __future__ import annotations

import re
from pathlib import Path

from workflow.errors import ConfigError, DataError

ENDINGS = {"bp5": r"\.bp[45]?", "hdf5": r"\.h5", "json": r"\.json"}
PATTERN = re.compile(r"%0?\d*T")


def list_series_files(path: Path, engine: str = "bp5") -> list[Path] | None:
    """List a file-based series in iteration order; return None for a single file.

    The path is a pattern with %T or %06T, or a folder of such files. In a folder the first number
    in which names differ is the iteration: e_radAmplitudes_1000_0_0_0.h5.
    """
    ending = ENDINGS[engine]
    if match := PATTERN.search(path.name):
        head, tail = path.name[: match.start()], path.name[match.end() :]
        named = re.compile(re.escape(head) + r"(\d+)" + re.escape(tail) + f"({ending})?")
        folder = path.parent
    elif path.is_dir() and not (path / "md.idx").exists():
        named, folder = re.compile(r"(.*)" + ending), path
    else:
        return None
    if not folder.is_dir():
        raise ConfigError(f"{path}: the folder {folder} does not exist. Check the path.")
    found = [
        ([int(number) for number in re.findall(r"\d+", m[1])], file)
        for file in folder.iterdir()
        if (m := named.fullmatch(file.name))
    ]
    if not found and path.name != folder.name:
        raise DataError(f"{path}: no files in {folder} match this pattern.")
    return [file for _, file in sorted(found)] or None


def series_exists(path: Path, engine: str = "bp5") -> bool:
    """Return whether the file, or at least one file of the series, exists."""
    if not PATTERN.search(path.name):
        return path.exists()
    try:
        return bool(list_series_files(path, engine))
    except (ConfigError, DataError):
        return False


def detect_contact_engine(contact: str) -> str:
    """Return the engine of an external stream: sst, unless the path names a recording."""
    return (
        "sst" if Path(f"{contact}.sst").exists() else detect_engine(Path(contact), otherwise="sst")
    )


def detect_engine(path: Path, otherwise: str = "bp5") -> str:
    """Infer the engine from a path's name or the folder's contents."""
    if (path / "zarr.json").is_file() or path.suffix == ".zarr":
        return "zarr"
    names = [path.name]
    if path.is_dir() and not (path / "md.idx").exists():
        names += sorted(file.name for file in path.iterdir())
    for engine, ending in ENDINGS.items():
        if any(re.search(ending + r"$", name) for name in names):
            return engine
    return "bp5" if path.is_dir() else otherwise
