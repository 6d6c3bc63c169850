"""Keep a second writer off an SST stream or BP5 folder, whose files ADIOS2 would overwrite.

Only a stream's writers on this machine are detected. Elsewhere, a crashed writer looks like a
running one. A folder's writer holds a file lock, which other machines see too.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import psutil
from filelock import BaseFileLock, FileLock, SoftFileLease, SoftFileLock, Timeout

from workflow.errors import StreamError
from workflow.streams.sst.contact import contact_name, contact_problem, writer_note_path
from workflow.streams.sst.presence import WriterState
from workflow.streams.sst.routes import PORT, integer_attributes

TAKEOVER_S = 0.2  # time to replace the marker file of a dead writer


def claim_stream(path: Path) -> None:
    """Register this process as a stream's writer, or raise StreamError if it already has one."""
    status, contact = writer_note_path(path), Path(contact_name(path) + ".sst")
    with SoftFileLease(contact.with_suffix(".lock")):
        life = status.life()
        if life in (WriterState.ALIVE, WriterState.STOPPED):
            owner = f"its process ID is in {status.file.name}"
        elif contact.exists() and not os.access(contact, os.R_OK):
            owner = f"{contact.name} belongs to another user"
        elif life is not WriterState.LOST and (port := _listening_port(contact)):
            owner = f"{contact.name} names port {port}, which is in use"
        else:
            status.write("open")
            return
    raise StreamError(
        f"{path}: this stream already has a running writer ({owner}). Stop that writer, or "
        "choose another stream name."
    )


class FolderClaim:
    """The right to write a BP5 folder, until `release`, garbage collection or the process's end.

    The lock file lies beside the folder, because ADIOS2 empties the folder when it opens it.

    Raises:
        StreamError: The folder already has a writer.
    """

    def __init__(self, path: Path) -> None:
        folder = path.resolve()
        self._file = folder.with_name(f".{folder.name}.lock")
        try:
            self._lock = _acquire(self._file)
        except Timeout as e:
            raise StreamError(
                f"{path}: this file already has a running writer, and two would mix their data. "
                "Close that writer, gather the arrays on one rank, or give each writer its own "
                f"file. If there is no such writer, remove {e.lock_file}."
            ) from None

    def release(self) -> None:
        """Free the folder."""
        if self._lock.is_locked:
            with suppress(OSError):
                self._file.unlink()
            self._lock.release()


def _acquire(file: Path) -> BaseFileLock:
    """Return the held lock of a file, or raise Timeout if another writer has it."""
    lock: BaseFileLock = FileLock(file, thread_local=False, fallback_to_soft=False)
    try:
        lock.acquire(blocking=False)
    except Timeout, PermissionError:
        raise
    except OSError:  # no locks here; the library's own fallback knows only one of the error codes
        lock = SoftFileLock(file.with_suffix(".claim"), thread_local=False)
        lock.acquire(timeout=TAKEOVER_S)
    return lock


def _listening_port(contact: Path) -> int | None:
    """Return a contact file's port if it is open, without connecting and disturbing the writer."""
    try:
        text = contact.read_text()
        sockets = psutil.net_connections("tcp4")
    except OSError, UnicodeError:
        return None
    port = None if contact_problem(text) else integer_attributes(text).get(PORT)
    ports = {one.laddr[1] for one in sockets if one.laddr and one.status == psutil.CONN_LISTEN}
    return port if port in ports else None
