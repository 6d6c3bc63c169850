"""File locks that say which readers wait for admission to a stream, and let a writer delay them.

SST queues a reader's request until the writer's next step. If the reader dies meanwhile, ADIOS2
2.12.1 uses the freed connection in that step, and the writer crashes. No request can be undone.

`billow.Writer` therefore closes the gate while its simulation computes. Readers wait in front of
it, where their death does no harm. Other writers leave it open. The locks end with their process
and are seen on other hosts. On a file system without locks, the gate is always open.
"""

from __future__ import annotations

import fcntl
import os
import weakref
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from workflow.streams.sst.contact import Contact, contact_name

SUFFIX = ".gate"
# The locked bytes. Readers share both until they are admitted, and a writer takes the second alone.
WAITING = 0
REQUESTING = 1


class Gate:
    """The gate of a stream. A process must use only one at a time for the same stream."""

    def __init__(self, stream: Path | str) -> None:
        self._file: int | None = None
        with suppress(OSError):  # this host may not see the stream's folder
            flags = os.O_RDWR | os.O_CREAT | os.O_APPEND
            self._file = os.open(contact_name(stream) + SUFFIX, flags, 0o666)
            weakref.finalize(self, os.close, self._file)

    @contextmanager
    def passing(self, contact: Contact) -> Iterator[None]:
        """Wait until the gate is open, and keep it so while the body connects to the writer."""
        try:
            self._lock(WAITING, fcntl.LOCK_SH)
            self._lock(REQUESTING, fcntl.LOCK_SH)
            yield
            if self._file is not None:
                with suppress(OSError):
                    os.write(self._file, _mark(contact))
        finally:
            self._lock(REQUESTING, fcntl.LOCK_UN)
            self._lock(WAITING, fcntl.LOCK_UN)

    def open(self) -> None:
        """Let readers send their requests."""
        self._lock(REQUESTING, fcntl.LOCK_UN)

    def try_to_close(self) -> bool:
        """Close the gate, unless a reader has passed it and is not admitted yet."""
        return self._lock(REQUESTING, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def has_waiting_readers(self) -> bool:
        """Return whether a reader waits for admission, on either side of the gate."""
        return self._is_locked(WAITING, against=fcntl.LOCK_EX)

    def is_closed(self) -> bool:
        """Return whether a writer in another process has closed it."""
        return self._is_locked(REQUESTING, against=fcntl.LOCK_SH)

    def admitted(self, contact: Contact) -> int:
        """Return how many of Billow's readers the writer of a contact has admitted."""
        if self._file is None:
            return 0
        return os.pread(self._file, os.fstat(self._file).st_size, 0).count(_mark(contact))

    def _is_locked(self, byte: int, *, against: int) -> bool:
        if not self._lock(byte, against | fcntl.LOCK_NB):
            return True
        self._lock(byte, fcntl.LOCK_UN)
        return False

    def _lock(self, byte: int, operation: int) -> bool:
        """Return False if another process's lock is in the way."""
        if self._file is None:
            return True
        try:
            fcntl.lockf(self._file, operation, 1, byte)
        except OSError as e:  # any other error means that the file system has no locks
            return not isinstance(e, BlockingIOError | PermissionError)
        return True


def _mark(contact: Contact) -> bytes:
    return b"%08x\n" % zlib.crc32(contact.text.encode())
