"""Which readers wait for admission to a stream, and the file lock with which a writer delays them.

SST queues a reader's request until the writer's next step. If the reader dies meanwhile, ADIOS2
2.12.1 uses the freed connection in that step, and the writer crashes. No request can be undone.

`billow.Writer` therefore closes the gate while its simulation computes. Readers wait in front of
it, where their death does no harm. Other writers leave it open, as does a file system without
locks. A reader that has passed it keeps an empty file until it is admitted. That needs neither
locks nor free space, so a job can always tell whether its end would crash the writer.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
import weakref
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from workflow.streams.sst.access import permissions
from workflow.streams.sst.contact import Contact, contact_name
from workflow.system.processes import is_alive, machine_id, start_time

SUFFIX = ".gate"
# The locked bytes. Readers share both until they are admitted, and a writer takes the second alone.
WAITING = 0
REQUESTING = 1
NO_LOCKS = (
    "A live stream there can break if a run is killed while it waits for admission. Put the stream "
    "on a file system with POSIX locks."
)


class Gate:
    """The gate of a stream. A process must use only one at a time for the same stream.

    Attributes:
        problem: Why locks have failed, or "". The gate is then open, and nobody seems to wait.
    """

    def __init__(self, stream: Path | str) -> None:
        path = Path(contact_name(stream) + SUFFIX)
        self._folders = (path.parent, Path(tempfile.gettempdir()))  # the first may be read-only
        self._file: int | None = None
        self.problem = ""
        try:
            self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, permissions())
            weakref.finalize(self, os.close, self._file)
        except OSError as e:
            self.problem = f"{path} cannot be opened ({e.strerror})"
        self._path = path
        self.has_waiting_readers()  # tries a lock

    @contextmanager
    def passing(self, contact: Contact) -> Iterator[None]:
        """Wait until the gate is open, and keep it so while the body connects to the writer."""
        try:
            self._lock(WAITING, fcntl.LOCK_SH)
            self._lock(REQUESTING, fcntl.LOCK_SH)
            with self._requesting(contact):
                yield
            if self._file is not None:
                with suppress(OSError):
                    os.write(self._file, f"{_mark(contact.text)}\n".encode())
        finally:
            self._lock(REQUESTING, fcntl.LOCK_UN)
            self._lock(WAITING, fcntl.LOCK_UN)

    @contextmanager
    def _requesting(self, contact: Contact) -> Iterator[None]:
        name = f"{_request_prefix(contact.text)}{_mark(machine_id())}-{os.getpid()}"
        files = [folder / f"{name}-{start_time(os.getpid())}" for folder in self._folders]
        for file in files:
            with suppress(OSError):
                file.touch()
                break
        try:
            yield
        finally:
            for file in files:
                with suppress(OSError):
                    file.unlink()

    def count_requests(self, contact: Contact) -> int:
        """Return how many readers have passed the gate, and are not admitted yet.

        A reader on another machine is assumed to be alive.
        """
        prefix = _request_prefix(contact.text)
        names: set[str] = set()
        for folder in self._folders:
            with suppress(OSError):
                names.update(name for name in os.listdir(folder) if name.startswith(prefix))
        readers = (name.removeprefix(prefix).split("-") for name in names)
        here = _mark(machine_id())
        return sum(machine != here or is_alive(int(pid), born) for machine, pid, born in readers)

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
        marks = os.pread(self._file, os.fstat(self._file).st_size, 0)
        return marks.count(f"{_mark(contact.text)}\n".encode())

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
        except BlockingIOError, PermissionError:
            return False
        except OSError as e:
            self.problem = f"{self._path} cannot be locked ({e.strerror})"
        return True


def _mark(text: str) -> str:
    return f"{zlib.crc32(text.encode()):08x}"


def _request_prefix(contact: str) -> str:
    return f".billow-request-{_mark(contact)}-"
