"""Rows of equal size in a sparse file. Those that are often read stay in the page cache."""

from __future__ import annotations

import errno
import os
import weakref
from pathlib import Path

from workflow.data.types import Array
from workflow.errors import DataError


class DiskRows:
    """Replaces a file. An earlier instance can still read the one that it had.

    All methods take contiguous rows, and raise DataError if the file system fails.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.unlink(missing_ok=True)
            self._descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o666)
        except OSError as e:
            raise self._failed(e) from e
        weakref.finalize(self, os.close, self._descriptor)

    def write(self, place: int, row: Array) -> None:
        try:
            written = os.pwrite(self._descriptor, row.reshape(-1).data, place * row.nbytes)
        except OSError as e:
            raise self._failed(e) from e
        if written < row.nbytes:
            raise self._failed(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))

    def read(self, place: int, out: Array) -> None:
        try:
            found = os.preadv(self._descriptor, [out.reshape(-1).data], place * out.nbytes)
        except OSError as e:
            raise self._failed(e) from e
        if found < out.nbytes:
            raise DataError(f"{self._file}: cannot read row {place}: the file is truncated.")

    def _failed(self, error: OSError) -> DataError:
        return DataError(
            f"replay.memory_mb: cannot store samples in {self._file}: {error}. Free some disk "
            "space, or increase replay.memory_mb."
        )
