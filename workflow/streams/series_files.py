"""Where the files of a recorded series lie, by engine; pure file names, no engine is asked."""

from __future__ import annotations

import re
from pathlib import Path

from workflow.errors import ConfigError, DataError

ENDINGS = {"bp5": r"\.bp[45]?", "hdf5": r"\.h5", "json": r"\.json"}
PATTERN = re.compile(r"%0?\d*T")


def list_series_files(path: Path, engine: str = "bp5") -> list[Path] | None:
    """Files of a file-based series, by iteration; None if the path is one file.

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
        raise ConfigError(f"{path}: wanted a folder of iterations, got no folder {folder}.")
    found = [
        ([int(number) for number in re.findall(r"\d+", m[1])], file)
        for file in folder.iterdir()
        if (m := named.fullmatch(file.name))
    ]
    if not found and path.name != folder.name:
        raise DataError(f"{path}: wanted files of this pattern in {folder}, got none.")
    return [file for _, file in sorted(found)] or None


def series_exists(path: Path, engine: str = "bp5") -> bool:
    """Whether there is something to read: the file, or one file at least of the series."""
    if not PATTERN.search(path.name):
        return path.exists()
    try:
        return bool(list_series_files(path, engine))
    except (ConfigError, DataError):
        return False


def detect_contact_engine(contact: str) -> str:
    """The engine of a stream of somebody else's: sst unless the path is that of files."""
    return (
        "sst" if Path(f"{contact}.sst").exists() else detect_engine(Path(contact), otherwise="sst")
    )


def detect_engine(path: Path, otherwise: str = "bp5") -> str:
    """The engine that reads a path: by its name, or by what lies in the folder."""
    if (path / "zarr.json").is_file() or path.suffix == ".zarr":
        return "zarr"
    names = [path.name]
    if path.is_dir() and not (path / "md.idx").exists():
        names += sorted(file.name for file in path.iterdir())
    for engine, ending in ENDINGS.items():
        if any(re.search(ending + r"$", name) for name in names):
            return engine
    return "bp5" if path.is_dir() else otherwise
