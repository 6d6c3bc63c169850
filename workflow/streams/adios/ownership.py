"""Keep a second writer off a live SST stream, whose contact file ADIOS2 would overwrite.

Only writers on this machine are detected. Elsewhere, a crashed writer looks like a running one.
"""

from __future__ import annotations

import os
from pathlib import Path

from workflow.errors import StreamError
from workflow.streams.adios.identity import id_in_contact
from workflow.streams.contact import contact_name, contact_problem, writer_note_path
from workflow.streams.presence import WriterState
from workflow.streams.routes import PORT
from workflow.utils.locks import exclusive

LISTENING = "0A"  # a socket state in /proc/net/tcp


def claim_stream(path: Path) -> None:
    """Register this process as a stream's writer, or raise StreamError if it already has one."""
    status, contact = writer_note_path(path), Path(contact_name(path) + ".sst")
    folder = os.open(contact.parent, os.O_RDONLY)
    try:
        with exclusive(folder, contact.with_suffix(".lock")):
            life = status.life()
            if life in (WriterState.ALIVE, WriterState.STOPPED):
                owner = f"its process ID is in {status.file.name}"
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


def _listening_port(contact: Path) -> int | None:
    """Return a contact file's port if it is open, without connecting and disturbing the writer."""
    try:
        text = contact.read_text()
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    except (OSError, UnicodeError):
        return None
    port = None if contact_problem(text) else id_in_contact(text, PORT)
    ports = {int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == LISTENING}
    return port if port in ports else None
