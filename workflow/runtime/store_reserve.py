"""Keep shared memory allocated ahead of Ray's object store.

The store is a sparse file that gets its pages as they are first written. If /dev/shm is full by
then, the writer crashes. With a reserve, the run notices in time and can still store its weights.
"""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import suppress
from pathlib import Path

RESERVE_BYTES = 2**28
TRAILER_BYTES = 2**22  # the allocator marks the end of the file
GROWTH_BYTES = 2**20  # between two renewals; if such growth ends, it may have met a gap
SCAN_EVERY = 20  # renewals, in case Ray has left a gap before the pages that it wrote


class StoreReserve:
    """The reserve of a raylet's store. It does nothing if the store is not in /dev/shm."""

    def __init__(self, raylet_pid: int) -> None:
        self._file: Path | None = None
        self._used = 0  # an offset; Ray fills the store from its beginning
        self._renewals = 0
        self._growing = False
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
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # or another process renews it now
                self._extend(file.fileno())
        except OSError as e:
            return e.errno != errno.ENOSPC
        return True

    def _extend(self, store: int) -> None:
        size = os.fstat(store).st_size
        before = self._used
        if before < size:  # allocated pages count as holes until they are written
            self._used = os.lseek(store, before, os.SEEK_HOLE)
        was_growing = self._growing
        self._growing = self._used > before + GROWTH_BYTES
        # The scan beyond a gap visits every page of the reserve.
        if self._renewals % SCAN_EVERY == 0 or (was_growing and not self._growing):
            with suppress(OSError):  # no more data
                while (data := os.lseek(store, self._used, os.SEEK_DATA)) < size - TRAILER_BYTES:
                    self._used = os.lseek(store, data, os.SEEK_HOLE)
                    self._growing = True
        self._renewals += 1
        wanted = min(size, self._used + RESERVE_BYTES)
        # A page that is allocated twice counts as written. So all processes that watch this store
        # allocate it without gaps, and continue at the size that it has on the file system.
        start = os.fstat(store).st_blocks * 512
        if start < self._used:  # Ray has overtaken the reserve
            os.posix_fallocate(store, 0, self._used)
            start = os.fstat(store).st_blocks * 512
        if wanted > start:
            os.posix_fallocate(store, start, wanted - start)
