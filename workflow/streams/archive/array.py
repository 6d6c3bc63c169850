"""Direct I/O on sharded Zarr v3 arrays.

`GrowingArray` appends to an archive array and `StoredArray` reads it. A shard is an index of
(offset, length) per chunk, followed by the chunks. Appending writes only the new chunks and then
their index entries, whereas zarr rewrites the whole shard. A chunk is a run of elements in C order
with a CRC-32C, so corruption raises an error. The last chunk is zero-padded.
"""

from __future__ import annotations

import functools
import json
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import google_crc32c
import numpy as np
import zarr
from numcodecs import blosc
from zarr.codecs import BloscCodec, BytesCodec, Crc32cCodec, ShardingCodec
from zarr.storage import MemoryStore

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.system.files import replacing

KINDS = "iufc"  # numeric only; other dtypes, especially objects, are never written or read
ABSENT = 2**64 - 1  # index entry of a missing chunk
ENTRY = np.dtype("<u8")
CHUNKS_PER_SHARD = 1024
SMALLEST, LARGEST = 2**10, 2**14  # elements of a chunk of a one-dimensional array
SLAB = 2**18  # maximum elements in a mesh chunk, unless one plane is larger


@dataclass(frozen=True, kw_only=True)
class ChunkCompression:
    """How chunks are compressed: Blosc with `name` ("lz4", "zstd"), or not at all ("none")."""

    name: str = "lz4"
    level: int = 1

    def encode(self, chunk: Array) -> bytes:
        """Compress a chunk and append its checksum."""
        if self.name == "none":
            body = chunk.tobytes()
        else:
            size = chunk.dtype.itemsize
            body = blosc.compress(
                chunk, self.name.encode(), self.level, blosc.SHUFFLE, typesize=size
            )
        return body + int(google_crc32c.value(body)).to_bytes(4, "little")

    def codecs(self, dtype: np.dtype[Any]) -> list[Any]:
        """Return the equivalent zarr codec chain."""
        chain: list[Any] = [BytesCodec(endian="little")]
        if self.name != "none":
            name: Any = self.name  # the type of these names varies with zarr
            chain.append(
                BloscCodec(
                    cname=name,
                    clevel=self.level,
                    shuffle="shuffle",
                    typesize=dtype.itemsize,
                )
            )
        return [*chain, Crc32cCodec()]


def checked_type(dtype: Any, name: str) -> np.dtype[Any]:
    """Return the little-endian form of a numeric dtype; raise DataError if unsupported."""
    found: np.dtype[Any] = np.dtype(dtype)
    if found.kind not in KINDS or found.itemsize > 16 or found.char in "gG":
        raise DataError(f"{name} must have a numeric dtype of up to 64 bits, got {found}.")
    return np.dtype(found.newbyteorder("<").str)  # Zarr does not know aliases such as longlong


class GrowingArray:
    """The sole writer of an array. `row` is the shape per iteration, or None for particles."""

    def __init__(
        self,
        root: Path,
        name: str,
        *,
        dtype: np.dtype[Any],
        row: tuple[int, ...] | None,
        expect: int,
        compression: ChunkCompression,
        attributes: Mapping[str, Any],
    ) -> None:
        self._folder, self._dtype, self._compression = root / name, dtype, compression
        self._row = row
        if row is None:
            wanted = 2 ** max(expect // 8, 1).bit_length()
            chunk: tuple[int, ...] = (min(max(wanted, SMALLEST), LARGEST),)
            shard: tuple[int, ...] = (chunk[0] * CHUNKS_PER_SHARD,)
        else:
            planes = _planes(row)
            chunk = (1, planes, *row[1:])
            shard = (max(1, CHUNKS_PER_SHARD * planes // row[0]), *row)
        self._chunk = math.prod(chunk)
        self._per_shard = math.prod(shard) // self._chunk
        self._about = json.loads(_metadata(dtype, chunk, shard, compression))
        self._about |= {"shape": [0, *(row or ())], "attributes": dict(attributes)}
        self._folder.mkdir(parents=True, exist_ok=True)
        self._settled = False
        self.settle()
        self._size = 0  # elements
        self._tail = np.zeros(0, dtype)  # contents of the last, partial chunk

    def extend(self, values: Array) -> tuple[int, int]:
        """Append particles; returns where they start, and the bytes written."""
        at = self._size
        written = self._write(at, values) if len(values) else 0
        self._size = at + len(values)
        self._resize((self._size,))
        return at, written

    def put_row(self, ordinal: int, values: Array) -> tuple[int, int]:
        """Write one iteration's row; return its offset and bytes written. Gaps use no space."""
        assert self._row is not None
        at = ordinal * math.prod(self._row)
        written = self._write(at, values.ravel())
        self._resize((ordinal + 1, *self._row))
        return at, written

    def _write(self, at: int, values: Array) -> int:
        lead = at % self._chunk
        if lead:
            values = np.concatenate([self._tail, values])
        first = (at - lead) // self._chunk
        bodies = []
        for low in range(0, len(values), self._chunk):
            part = values[low : low + self._chunk]
            if len(part) < self._chunk:
                self._tail = part.copy()
                part = np.concatenate([part, np.zeros(self._chunk - len(part), self._dtype)])
            bodies.append(self._compression.encode(np.ascontiguousarray(part)))
        written = 0
        while bodies:
            shard, place = divmod(first, self._per_shard)
            here = bodies[: self._per_shard - place]
            written += self._append(shard, place, here)
            first, bodies = first + len(here), bodies[len(here) :]
        return written

    def _append(self, shard: int, place: int, bodies: Sequence[bytes]) -> int:
        """Write chunks before their index entries, so that no entry points to missing data."""
        file = shard_file(self._folder, shard, 1 if self._row is None else len(self._row) + 1)
        written = sum(len(body) for body in bodies)
        if not file.exists():
            file.parent.mkdir(parents=True, exist_ok=True)
            written += file.write_bytes(b"\xff" * (self._per_shard * 2 * ENTRY.itemsize))
        with file.open("r+b", buffering=0) as out:
            end = out.seek(0, os.SEEK_END)
            _write_all(out.fileno(), b"".join(bodies), end)
            lengths = np.array([len(body) for body in bodies], ENTRY)
            starts = end + np.cumsum(lengths, dtype=ENTRY) - lengths
            entries = np.stack([starts, lengths], axis=1).astype(ENTRY)
            _write_all(out.fileno(), entries.tobytes(), place * 2 * ENTRY.itemsize)
        return written

    def _resize(self, shape: tuple[int, ...]) -> None:
        self._settled = self._settled and self._about["shape"] == [*shape]
        self._about["shape"] = [*shape]

    def settle(self) -> None:
        """Update the shape in zarr.json. Billow's reader uses the log instead."""
        if not self._settled:
            with replacing(self._folder / "zarr.json") as new:
                new.write_text(json.dumps(self._about))
            self._settled = True


@functools.cache
def _metadata(
    dtype: np.dtype[Any],
    chunk: tuple[int, ...],
    shard: tuple[int, ...],
    compression: ChunkCompression,
) -> str:
    """Return the zarr.json that zarr would write for such an array."""
    is_mesh = len(chunk) > 1
    made = zarr.create_array(
        store=MemoryStore(),
        dtype=dtype,
        chunks=shard,
        shape=(0, *shard[1:]),
        fill_value=np.nan if dtype.kind in "fc" and is_mesh else 0,
        compressors=None,
        filters=None,
        serializer=ShardingCodec(
            chunk_shape=chunk,
            codecs=compression.codecs(dtype),
            index_codecs=[BytesCodec(endian="little")],
            index_location="start",
        ),
    )
    return json.dumps(made.metadata.to_dict())


class StoredArray:
    """Reads and verifies element ranges of a `GrowingArray`. Keeps no file open."""

    def __init__(self, root: Path, name: str) -> None:
        self._folder, self._name = root / name, name
        try:
            about = json.loads((self._folder / "zarr.json").read_text())
            sharding = about["codecs"][0]["configuration"]
            inner, grid = sharding["chunk_shape"], about["chunk_grid"]["configuration"]
            self.dtype = checked_type(about["data_type"], name)
            self._chunk = math.prod(int(n) for n in inner)
            self._per_shard = math.prod(int(n) for n in grid["chunk_shape"]) // self._chunk
            self._dimensions = len(inner)
            codecs = [codec["name"] for codec in sharding["codecs"]]
        except (OSError, ValueError, KeyError, TypeError, IndexError, ZeroDivisionError) as e:
            raise DataError(f"{self._folder}: its zarr.json is unreadable: {e!r}") from e
        self._packed = "blosc" in codecs
        if [c for c in codecs if c != "blosc"] != ["bytes", "crc32c"] or self._per_shard < 1:
            raise DataError(f"{self._folder} was not written by Billow: its codecs are {codecs}.")

    def read(self, first: int, count: int) -> Array:
        """Read `count` elements from `first`; raise DataError if they are missing or damaged."""
        try:
            values = np.empty(count, self.dtype)
        except (MemoryError, ValueError) as e:
            raise DataError(f"{self._folder}: cannot allocate {count} elements: {e}") from e
        done = 0
        while done < count:
            chunk, skip = divmod(first + done, self._chunk)
            shard, place = divmod(chunk, self._per_shard)
            wanted = -(-(skip + count - done) // self._chunk)
            wanted = min(wanted, self._per_shard - place)
            for body in self._bodies(shard, place, wanted):
                part = values[done : done + self._chunk - skip]
                self._decode(body, part, skip)
                done, skip = done + len(part), 0
        return values

    def _bodies(self, shard: int, place: int, count: int) -> list[memoryview]:
        file = shard_file(self._folder, shard, self._dimensions)
        try:
            with file.open("rb", buffering=0) as source:
                size = os.fstat(source.fileno()).st_size
                raw = os.pread(source.fileno(), count * 2 * ENTRY.itemsize, place * 16)
                entries = np.frombuffer(raw, ENTRY).reshape(-1, 2)
                if len(entries) < count or (entries == ABSENT).any():
                    raise DataError(
                        f"{file}: some of the {count} chunks from index {place} are missing"
                    )
                starts, ends = entries[:, 0], entries.sum(axis=1)
                if (ends > size).any() or (ends < starts).any():
                    raise DataError(f"{file} is truncated: its index refers to byte {ends.max()}")
                low = int(starts.min())
                if int(ends.max()) - low <= 2 * int(entries[:, 1].sum()):  # one run, or nearly so
                    run = memoryview(os.pread(source.fileno(), int(ends.max()) - low, low))
                    return [run[int(s) - low : int(e) - low] for s, e in zip(starts, ends)]  # noqa: B905
                return [memoryview(os.pread(source.fileno(), int(n), int(s))) for s, n in entries]
        except OSError as e:
            raise DataError(f"{self._name}: {e}") from e

    def _decode(self, body: memoryview, out: Array, skip: int) -> None:
        content, stored_crc = body[:-4], int.from_bytes(body[-4:], "little")
        if len(body) < 4 or int(google_crc32c.value(bytes(content))) != stored_crc:
            raise DataError(f"{self._name}: a chunk is damaged: its checksum does not match")
        whole = out if len(out) == self._chunk else np.empty(self._chunk, self.dtype)
        try:
            if self._packed:
                if int.from_bytes(content[4:8], "little") != whole.nbytes:  # of Blosc's header
                    raise ValueError("unexpected chunk size")
                blosc.decompress(content, whole)
            else:
                whole[:] = np.frombuffer(content, self.dtype)
        except (ValueError, RuntimeError, TypeError) as e:
            raise DataError(f"{self._name}: a chunk is damaged: {e}") from e
        if whole is not out:
            out[:] = whole[skip : skip + len(out)]


def shard_file(folder: Path, shard: int, dimensions: int) -> Path:
    """Return the path of a shard. Shards are split along the first axis."""
    return folder.joinpath("c", str(shard), *["0"] * (dimensions - 1))


def _planes(row: Sequence[int]) -> int:
    """Return the planes per chunk: the largest divisor of the first axis that fits in `SLAB`."""
    plane = math.prod(row[1:])
    fitting = [n for n in range(1, row[0] + 1) if row[0] % n == 0 and n * plane <= SLAB]
    return max(fitting, default=1)


def _write_all(descriptor: int, content: bytes, at: int) -> None:
    view = memoryview(content)
    while view:
        written = os.pwrite(descriptor, view, at)
        view, at = view[written:], at + written
