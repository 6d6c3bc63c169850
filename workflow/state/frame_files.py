"""The stored frames of a checkpoint: files of raw little-endian values, and their index.

A file holds the pieces that one replay shard wrote for one checkpoint. Each piece has its own
CRC-32, so damage costs only the pieces that it touches. See `frame_writer` for the choice of files.
"""

from __future__ import annotations

import math
import os
import re
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np

from workflow.data.arrays import stored
from workflow.data.arrays.stored import Piece, StoredArray
from workflow.data.types import Array
from workflow.errors import CheckpointError, PayloadLost

FOLDER, INDEX = "frames", "frames.json"
CHUNK = 2**20  # bytes

Files = dict[str, list[int]]  # size and CRC-32 by path within a checkpoint


class Location(NamedTuple):
    """Where a checkpoint has a piece.

    Attributes:
        file_id: Names its file; see `file_of`.
        offset: Its first byte in that file.
        size: Its length in bytes.
        crc: The CRC-32 of these bytes.
        shard: The replay shard on whose node it is stored, if that is known.
    """

    file_id: str
    offset: int
    size: int
    crc: int
    shard: int | None


def size_and_sum(file: Path) -> list[int]:
    """Return the size and CRC-32 of a file."""
    size = crc = 0
    with file.open("rb") as data:
        while chunk := data.read(CHUNK):
            size, crc = size + len(chunk), zlib.crc32(chunk, crc)
    return [size, crc]


def file_of(file_id: str) -> str:
    """Return the path of a file of frames within a checkpoint."""
    return f"{FOLDER}/{file_id}.bin"


def save_pieces(
    checkpoint: Path, file_id: str, pieces: Sequence[Piece], shard: int
) -> dict[str, Location]:
    """Write pieces into an existing file, flush it to disk, and return their locations by ID.

    The file is neither created nor truncated. A node that does not share the checkpoint's file
    system therefore fails, and a writer that was given up can only repeat its successor's bytes.
    """
    locations = {}
    with (checkpoint / file_of(file_id)).open("r+b") as file:
        for piece in pieces:
            values = stored.fetch([piece])[piece.id].reshape(-1).view(np.uint8)
            crc = zlib.crc32(values.data)
            locations[piece.id] = Location(file_id, file.tell(), len(values), crc, shard)
            file.write(values.data)
        file.flush()
        os.fsync(file.fileno())
    return locations


def is_intact(checkpoint: Path, location: Location) -> bool:
    """Read a piece, and return whether it matches its size and CRC-32."""
    left, crc = location.size, 0
    try:
        with (checkpoint / file_of(location.file_id)).open("rb") as file:
            file.seek(location.offset)
            while chunk := file.read(min(left, CHUNK)):
                left, crc = left - len(chunk), zlib.crc32(chunk, crc)
    except OSError:
        return False
    return (left, crc) == (0, location.crc)


@dataclass(frozen=True)
class FileSource:
    """A `stored.Source` in a checkpoint. It is verified whenever it is read."""

    checkpoint: Path
    id: str
    shape: tuple[int, ...]
    dtype: str
    location: Location
    spills = False

    @property
    def shard(self) -> int | None:
        return self.location.shard

    def exists(self) -> bool:
        """Return whether the piece is intact. The first call reads it."""
        return self._intact

    @cached_property
    def _intact(self) -> bool:
        return is_intact(self.checkpoint, self.location)

    @staticmethod
    def fetch(sources: Sequence[FileSource]) -> list[Mapping[str, Array]]:
        return [source.read() for source in sources]

    def read(self) -> dict[str, Array]:
        """Return the piece by its ID; raise CheckpointError if it is damaged."""
        name, location = file_of(self.location.file_id), self.location
        try:
            with (self.checkpoint / name).open("rb") as file:
                if location.offset + location.size > os.fstat(file.fileno()).st_size:
                    raise ValueError("it is truncated")
                file.seek(location.offset)
                data = file.read(location.size)
            if zlib.crc32(data) != location.crc:
                raise ValueError("a frame does not match its CRC-32")
            return {self.id: np.frombuffer(data, self.dtype).reshape(self.shape)}
        except (OSError, ValueError) as e:
            raise CheckpointError(
                f"{self.checkpoint} is incomplete or corrupt: {name}: {e}. Use an older "
                "checkpoint of this run."
            ) from e


@dataclass(frozen=True)
class LostSource:
    """The `arrays.stored.Source` of a piece that was missing or damaged in a checkpoint.

    Attributes:
        unsaved: Whether the checkpoint's budget had no room for it.
    """

    unsaved: bool = False
    spills = False
    shard = None

    def exists(self) -> bool:
        return False

    @staticmethod
    def fetch(sources: Sequence[LostSource]) -> list[Mapping[str, Array]]:
        raise PayloadLost("a frame was missing or damaged in the checkpoint")


# ---------------------------------------------------------------- the index


def make_index(arrays: Mapping[str, Any], locations: Mapping[str, Location]) -> dict[str, Any]:
    """Return the content of frames.json, given stored arrays by name and locations by piece ID."""
    pieces = stored.pieces_in(arrays.values())
    return {
        "pieces": {p.id: [p.shape, p.non_finite, p.moments.hex()] for p in pieces},
        "locations": {p.id: locations.get(p.id) for p in pieces},
        "arrays": {
            name: {"shape": a.shape, "dtype": a.dtype.str, "pieces": [p.id for p in a.pieces]}
            for name, a in arrays.items()
        },
    }


def read_locations(index: Mapping[str, Any]) -> dict[str, Location]:
    """Return the locations of an index by piece ID.

    Raises:
        KeyError, TypeError, ValueError: The index is invalid.
    """
    locations = {}
    for name in index["pieces"]:
        if index["locations"][name] is None:  # it was not saved
            continue
        location = Location(*index["locations"][name])
        numbers = location.offset, location.size, location.shard or 0
        counts = all(isinstance(number, int) and number >= 0 for number in numbers)
        if not (counts and re.fullmatch("[0-9a-f]+", location.file_id)):
            raise ValueError(f"invalid location of piece '{name}'")
        locations[name] = location
    return locations


def read_frames(checkpoint: Path, index: Mapping[str, Any]) -> dict[str, Array]:
    """Return the arrays of an index, whose files are read on demand.

    Raises:
        KeyError, TypeError, ValueError: The index is invalid.
    """
    checkpoint, locations = checkpoint.absolute(), read_locations(index)

    @cache
    def piece(name: str, dtype: np.dtype[Any]) -> Piece:
        if dtype.kind not in "biufc":
            raise ValueError(f"invalid piece '{name}' of type {dtype}")
        shape, non_finite, moments = index["pieces"][name]
        if name not in locations:
            return Piece(name, tuple(shape), LostSource(unsaved=True), non_finite)
        if dtype == np.float64 and locations[name].size == 4 * math.prod(shape):
            dtype = np.dtype(np.float32)
        source = FileSource(checkpoint, name, tuple(shape), dtype.str, locations[name])
        return Piece(name, tuple(shape), source, non_finite, bytes.fromhex(moments))

    arrays = {}
    for name, about in index["arrays"].items():
        dtype = np.dtype(about["dtype"])
        pieces = tuple(piece(one, dtype) for one in about["pieces"])
        arrays[name] = cast(Array, StoredArray(pieces, tuple(about["shape"]), dtype))
    return arrays
