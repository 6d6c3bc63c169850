"""Keep a second writer off an SST stream or BP5 folder, whose files ADIOS2 would overwrite.

Only a stream's writers on this machine are detected. Elsewhere, a crashed writer looks like a
running one. A folder's writer holds a file lock, which other machines see too.
"""

from __future__ import annotations

import fcntl
import os
import weakref
from contextlib import suppress
from pathlib import Path

import psutil

from workflow.errors import StreamError
from workflow.streams.adios.identity import id_in_contact
from workflow.streams.sst.contact import contact_name, contact_problem, writer_note_path
from workflow.streams.sst.presence import WriterState, WriterStatusFile
from workflow.streams.sst.routes import PORT
from workflow.utils.locks import exclusive


def claim_stream(path: Path) -> None:
    """Register this process as a stream's writer, or raise StreamError if it already has one."""
    status, contact = writer_note_path(path), Path(contact_name(path) + ".sst")
    folder = os.open(contact.parent, os.O_RDONLY)
    try:
        with exclusive(folder, contact.with_suffix(".lock")):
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
    finally:
        os.close(folder)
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
        while True:
            self._lock = os.open(self._file, os.O_RDWR | os.O_CREAT, 0o666)
            self._close = weakref.finalize(self, os.close, self._lock)
            try:
                fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                break
            except OSError:  # the file system has no locks
                if self._register():
                    return
                break
            if os.fstat(self._lock).st_nlink:  # otherwise its last holder has just removed it
                return
            self._close()
        self._close()
        raise StreamError(
            f"{path}: this file already has a running writer, and two would mix their data. Close "
            "that writer, gather the arrays on one rank, or give each writer its own file. If "
            f"there is no such writer, remove {self._file}."
        )

    def _register(self) -> bool:
        """Record this process in the lock file, unless it names one that may be running."""
        status = WriterStatusFile(file=self._file)
        with exclusive(self._lock, self._file.with_suffix(".claim")):
            taken = self._file.exists() and self._file.stat().st_size
            if taken and status.life() is not WriterState.LOST:
                return False
            status.write("open")
            return True

    def release(self) -> None:
        """Free the folder."""
        if self._close.alive:
            with suppress(OSError):
                self._file.unlink()
            self._close()


def _listening_port(contact: Path) -> int | None:
    """Return a contact file's port if it is open, without connecting and disturbing the writer."""
    try:
        text = contact.read_text()
        sockets = psutil.net_connections("tcp4")
    except (OSError, UnicodeError):
        return None
    port = None if contact_problem(text) else id_in_contact(text, PORT)
    ports = {one.laddr[1] for one in sockets if one.laddr and one.status == psutil.CONN_LISTEN}
    return port if port in ports else None
