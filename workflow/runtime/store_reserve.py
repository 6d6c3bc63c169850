"""Keep shared memory allocated ahead of Ray's object store.

The store is a sparse file that gets its pages as they are first written. If /dev/shm is full by
then, the writer crashes. With a reserve, the run notices in time and can still store its weights.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

RESERVE_BYTES = 2**28
TRAILER_BYTES = 2**22  # the allocator marks the end of the file
GROWTH_BYTES = 2**20  # of the store, from which a scan is worth its time
SCAN_EVERY = 20  # renewals, in case Ray has left a gap before the pages that it wrote


class StoreReserve:
    """The reserve of a raylet's store. It does nothing if the store is not in /dev/shm."""

    def __init__(self, raylet_pid: int) -> None:
        self._file: Path | None = None
        self._used = self._allocated = 0  # offsets; Ray fills the store from its beginning
        self._renewals = 0
        with suppress(OSError):
            for link in Path(f"/proc/{raylet_pid}/fd").iterdir():
                with suppress(OSError):
                    if str(link.readlink()).startswith("/dev/shm/plasma"):
                        self._file = link

    def renew(self) -> bool:
        """Extend the reserve by what Ray has used, and return False if there is no room."""
        if self._file is None:
            return True
        try:
            with self._file.open("r+b", buffering=0) as file:
                self._extend(file.fileno())
        except OSError as e:
            return e.errno != errno.ENOSPC
        return True

    def _extend(self, store: int) -> None:
        # The scan for data visits every page of the reserve, so skip it if the store has not grown.
        scan_due = self._renewals % SCAN_EVERY == 0 or self._allocated <= self._used
        self._renewals += 1
        size = os.fstat(store).st_size
        grown = (
            self._used < size
            and os.lseek(store, self._used, os.SEEK_HOLE) > self._used + GROWTH_BYTES
        )
        if not (grown or scan_due):
            return
        with suppress(OSError):  # no more data; allocated pages count as holes until written
            while (data := os.lseek(store, self._used, os.SEEK_DATA)) < size - TRAILER_BYTES:
                self._used = os.lseek(store, data, os.SEEK_HOLE)
        wanted = min(size, self._used + RESERVE_BYTES)
        start = max(self._allocated, self._used)
        if wanted > start:
            os.posix_fallocate(store, start, wanted - start)
            self._allocated = wanted
