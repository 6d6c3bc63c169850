"""Rows of one shape on disk, written and read in any order, again and again: a zarr v3 array.

Its one shard is an index and then every row in its place, uncompressed: a row is a run of bytes
that goes between the file and the caller's array without a copy in between. What is read often
stays in the system's page cache, which gives way when memory is needed elsewhere.
"""

from __future__ import annotations

import errno
import os
import shutil
import weakref
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import zarr
from zarr.codecs import BytesCodec, ShardingCodec

from workflow.errors import DataError
from workflow.streams.archive_array import ENTRY, shard_file
from workflow.types import Array


class StoredRows:
    """`count` rows of float32, all zero at first. What the folder held before is removed."""

    def __init__(self, folder: Path, *, count: int, row: Sequence[int]) -> None:
        self._file = shard_file(folder, 0, len(row) + 1)
        shutil.rmtree(folder, ignore_errors=True)
        sharding = ShardingCodec(
            chunk_shape=(1, *row),
            codecs=[BytesCodec()],
            index_codecs=[BytesCodec()],
            index_location="start",
        )
        try:
            zarr.create_array(
                store=folder,
                shape=(count, *row),
                chunks=(count, *row),
                dtype="<f4",
                fill_value=0,
                compressors=None,
                filters=None,
                serializer=sharding,
            )
            self._file.parent.mkdir(parents=True, exist_ok=True)
            self._row = 4 * int(np.prod(row))  # bytes
            self._start = 2 * ENTRY.itemsize * count
            starts = self._start + self._row * np.arange(count)
            index = np.stack([starts, np.full(count, self._row)], axis=1).astype(ENTRY)
            self._file.write_bytes(index.tobytes())
            os.truncate(self._file, self._start + self._row * count)  # takes no disk yet
            self._descriptor = os.open(self._file, os.O_RDWR)
        except OSError as e:
            raise self._failed(e) from e
        weakref.finalize(self, os.close, self._descriptor)

    def __setitem__(self, place: int, values: Array) -> None:
        row = np.ascontiguousarray(values, dtype="<f4")
        try:
            written = os.pwrite(self._descriptor, row.reshape(-1).data, self._at(place))
        except OSError as e:
            raise self._failed(e) from e
        if written < self._row:
            raise self._failed(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))

    def read(self, place: int, out: Array) -> None:
        """One row, into a contiguous float32 array of its shape."""
        try:
            found = os.preadv(self._descriptor, [out.reshape(-1).data], self._at(place))
        except OSError as e:
            raise self._failed(e) from e
        if found < self._row:
            raise DataError(f"{self._file}: wanted row {place}, the file is cut off.")

    def _at(self, place: int) -> int:
        return self._start + place * self._row

    def _failed(self, error: OSError) -> DataError:
        return DataError(
            f"replay.memory_mb: samples cannot lie in {self._file}: {error}. Free some disk space, "
            "or give replay more memory."
        )
