"""The stored frames of a checkpoint: one file of raw little-endian values per piece.

Pieces never change, so a checkpoint links to the files of its predecessor and writes only new ones.
Each checkpoint folder is still complete, and can be copied or deleted on its own.

A damaged file is written again instead of linked. Reading all files at every checkpoint would take
too long for a large replay buffer, so `link_intact` reads modified ones and a share of the rest.
"""

from __future__ import annotations

import logging
import math
import os
import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any, cast

import numpy as np

from workflow import stored
from workflow.errors import CheckpointError, PayloadLost
from workflow.stored import Piece, StoredArray
from workflow.types import Array

log = logging.getLogger(__name__)

FOLDER, INDEX = "frames", "frames.json"
WRITERS = 4  # threads, so that some write while others wait for the disk
CHECK_BYTES, CHECK_SHARE = 2**28, 1 / 16  # each checkpoint reads this much of the old files or more
CHUNK = 2**20  # bytes

Files = dict[str, list[int]]  # size and CRC-32 by path within a checkpoint
Save = Callable[[Path, Sequence[Piece]], Files]


@dataclass(frozen=True, kw_only=True)
class EarlierFrames:
    """A checkpoint whose files may be linked.

    Attributes:
        path: Its folder.
        files: Its file list.
        written_ns: When it was finished, by the file system's clock.
        checked: The last file that it read in turn. The next checkpoint continues after this one.
    """

    path: Path
    files: Files
    written_ns: int
    checked: str


def size_and_sum(file: Path) -> list[int]:
    """Return the size and CRC-32 of a file."""
    size = crc = 0
    with file.open("rb") as data:
        while chunk := data.read(CHUNK):
            size, crc = size + len(chunk), zlib.crc32(chunk, crc)
    return [size, crc]


def file_of(piece_id: str) -> str:
    """Return the path of a piece within a checkpoint."""
    return f"{FOLDER}/{piece_id}.bin"


def save_pieces(checkpoint: Path, pieces: Sequence[Piece]) -> Files:
    """Write pieces into a checkpoint folder, a few at a time, and flush them to disk."""

    def save(piece: Piece) -> tuple[str, list[int]]:
        values = stored.fetch([piece])[piece.id].reshape(-1).view(np.uint8)
        with (checkpoint / file_of(piece.id)).open("wb") as file:
            file.write(values.data)
            file.flush()
            os.fsync(file.fileno())
        return file_of(piece.id), [len(values), zlib.crc32(values.data)]

    with ThreadPoolExecutor(WRITERS) as threads:
        return dict(threads.map(save, pieces))


def link_intact(checkpoint: Path, names: set[str], earlier: EarlierFrames) -> tuple[Files, str]:
    """Link the named files that are not found damaged; return them and the last read in turn."""
    known = {name: earlier.files[name] for name in names & earlier.files.keys()}
    left_bytes = max(CHECK_BYTES, CHECK_SHARE * sum(size for size, _ in known.values()))
    linked, checked = {}, earlier.checked
    for name in sorted(known, key=lambda name: (name <= earlier.checked, name)):
        file, size, in_turn = earlier.path / name, known[name][0], left_bytes > 0
        if in_turn:
            left_bytes, checked = left_bytes - size, name
        with suppress(OSError):  # it is missing, or the file system has no hard links
            status = file.stat()
            modified = status.st_size != size or status.st_mtime_ns >= earlier.written_ns
            if (in_turn or modified) and size_and_sum(file) != known[name]:
                log.warning("%s is damaged. The new checkpoint gets an intact copy.", file)
                continue
            os.link(file, checkpoint / name)
            linked[name] = known[name]
    return linked, checked


def write_frames(
    checkpoint: Path, arrays: Mapping[str, Any], *, linked: Files, save: Save
) -> tuple[dict[str, Any], Files]:
    """Put stored arrays into a new checkpoint folder; return their index and their files.

    Args:
        checkpoint: The folder.
        arrays: Stored arrays by name.
        linked: The files that it has already.
        save: Calls `save_pieces`, possibly in another process.
    """
    pieces, files = stored.pieces_in(arrays.values()), dict(linked)
    if new := [piece for piece in pieces if file_of(piece.id) not in files]:
        files |= save(checkpoint, new)
    index = {
        "pieces": {p.id: [p.shape, p.non_finite, p.moments.hex()] for p in pieces},
        "arrays": {
            name: {"shape": a.shape, "dtype": a.dtype.str, "pieces": [p.id for p in a.pieces]}
            for name, a in arrays.items()
        },
    }
    return index, files


@dataclass(frozen=True)
class FileSource:
    """A `workflow.stored.Source` in a checkpoint. It is verified whenever it is read."""

    checkpoint: Path
    id: str
    shape: tuple[int, ...]
    dtype: str
    size_and_sum: tuple[int, ...]
    spills = False

    def exists(self) -> bool:
        """Return whether the file is intact. The first call reads it."""
        return self._intact

    @cached_property
    def _intact(self) -> bool:
        try:
            return tuple(size_and_sum(self.checkpoint / file_of(self.id))) == self.size_and_sum
        except OSError:
            return False

    @staticmethod
    def fetch(sources: Sequence[FileSource]) -> list[Mapping[str, Array]]:
        return [source.read() for source in sources]

    def read(self) -> dict[str, Array]:
        """Return the piece by its ID; raise CheckpointError if the file is damaged."""
        try:
            data = (self.checkpoint / file_of(self.id)).read_bytes()
            if (len(data), zlib.crc32(data)) != self.size_and_sum:
                raise ValueError("it does not match its size and CRC-32")
            return {self.id: np.frombuffer(data, self.dtype).reshape(self.shape)}
        except (OSError, ValueError) as e:
            raise CheckpointError(
                f"{self.checkpoint} is incomplete or corrupt: {file_of(self.id)}: {e}. Use an "
                "older checkpoint of this run."
            ) from e


@dataclass(frozen=True)
class LostSource:
    """The `workflow.stored.Source` of a piece whose file was missing or damaged."""

    spills = False

    def exists(self) -> bool:
        return False

    @staticmethod
    def fetch(sources: Sequence[LostSource]) -> list[Mapping[str, Array]]:
        raise PayloadLost("a frame was missing or damaged in the checkpoint")


def read_frames(checkpoint: Path, index: Mapping[str, Any], files: Files) -> dict[str, Array]:
    """Return the arrays of an index, whose files are read on demand.

    Raises:
        KeyError, TypeError, ValueError: The index is invalid.
    """

    @cache
    def piece(name: str, dtype: np.dtype[Any]) -> Piece:
        if not re.fullmatch("[0-9a-f]+", name) or dtype.kind not in "biufc":
            raise ValueError(f"invalid piece '{name}' of type {dtype}")
        shape, non_finite, moments = index["pieces"][name]
        if dtype == np.float64 and files[file_of(name)][0] == 4 * math.prod(shape):
            dtype = np.dtype(np.float32)
        where = checkpoint.absolute(), name, tuple(shape), dtype.str, tuple(files[file_of(name)])
        return Piece(name, tuple(shape), FileSource(*where), non_finite, bytes.fromhex(moments))

    arrays = {}
    for name, about in index["arrays"].items():
        dtype = np.dtype(about["dtype"])
        pieces = tuple(piece(one, dtype) for one in about["pieces"])
        arrays[name] = cast(Array, StoredArray(pieces, tuple(about["shape"]), dtype))
    return arrays


def load_frames(
    arrays: Mapping[str, Any], load: Callable[[FileSource], stored.Source]
) -> dict[str, Array]:
    """Return arrays that no longer depend on a checkpoint. `load` reads each file once.

    Pieces whose files are missing or damaged get a `LostSource`.
    """

    def source_of(file: FileSource) -> stored.Source:
        try:
            return load(file)
        except CheckpointError:
            return LostSource()

    loaded = {
        piece.id: piece._replace(source=source_of(piece.source))
        for piece in stored.pieces_in(arrays.values())
        if isinstance(piece.source, FileSource)
    }
    return {
        name: cast(Array, replace(a, pieces=tuple(loaded.get(p.id, p) for p in a.pieces)))
        if isinstance(a, StoredArray)
        else a
        for name, a in arrays.items()
    }
