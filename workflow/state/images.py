"""The images of callbacks: PNG files in the run folder, which journal events name."""

from __future__ import annotations

import re
import zlib
from pathlib import Path

from workflow.state.journal import Journal

EVENT = "callback/image"  # with `step`, `name` and `file`
FOLDER = "images"
FILE = re.compile(r"[\w-]{1,100}\.png", re.ASCII)
MAX_BYTES = 2**24


def write_image(folder: Path, journal: Journal, *, step: int, name: str, png: bytes) -> None:
    """Save an image in a run folder and journal it; raise OSError if that fails."""
    stem = re.sub(r"[^\w-]", "_", name, flags=re.ASCII)[:60]
    if stem != name:
        stem += f"-{zlib.crc32(name.encode(errors='replace')):08x}"
    path = folder / FOLDER / f"{stem}-{step:06d}.png"
    path.parent.mkdir(exist_ok=True)
    path.unlink(missing_ok=True)
    path.write_bytes(png)
    journal.write(EVENT, step=step, name=name, file=path.name)


def find_image(folder: Path, file: object) -> Path | None:
    """Return the image that an event names, if it exists. The run folder may be a stranger's."""
    if not (isinstance(file, str) and FILE.fullmatch(file)):
        return None
    path = folder.resolve() / FOLDER / file
    is_inside = path.is_file() and path.resolve() == path
    return path if is_inside and path.stat().st_size <= MAX_BYTES else None
