"""Read and validate the contact information with which SST readers find a writer.

The writer stores it in `NAME.sst`. To work without a shared file system, a process that sees the
file calls `read_contact` and sends the text to the reader, which opens a private copy. The text is
validated first, because a truncated contact aborts the process with an ADIOS2 assertion.
"""

from __future__ import annotations

import base64
import binascii
import glob
import os
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from workflow.errors import ConfigError
from workflow.streams.files.series import PATTERN, resolve_source
from workflow.streams.sst.access import SHARE
from workflow.streams.sst.presence import (
    MAX_CONTACT_BYTES,
    WriterState,
    WriterStatusFile,
    contact_text,
)

GRACE_S = 5.0  # extra time after the deadline for a reader that hangs in Open
MAGIC = "#ADIOS2-SST v"
TEXT, OPAQUE = 3, 4  # length-prefixed attribute kinds
ONE_STREAM_PER_ITERATION = (
    "the simulation opens one SST stream per iteration (file-based encoding), which Billow cannot "
    "follow. Restart it with a single stream: in WarpX set <diag>.openpmd_encoding = v, in "
    "PIConGPU --openPMD.infix NULL, and with openPMD-api remove %T from the name. Alternatively, "
    "write BP or HDF5 files and set source.follow=true"
)


@dataclass(frozen=True, kw_only=True)
class Contact:
    """The address of a stream. `text` is empty for files and in-memory streams."""

    path: str
    text: str = ""
    mark: tuple[int, ...] = ()  # inode and mtime [ns] of the contact file
    late: bool = False  # the stream has started, so readers are admitted at its next step
    wanted: int | None = None  # the number of the output to go on with; see `ReaderStatusFile`
    version: str = field(default="", compare=False)  # of the writer's ADIOS2, if it is known

    def age_s(self) -> float | None:
        """Return the age of the contact file in seconds, or None if there is no file."""
        return time.time() - self.mark[1] / 1e9 if self.mark else None


def contact_name(path: Path | str) -> str:
    """Return the base name, to which the engine appends ".sst"."""
    text = str(path)
    if text.endswith(".sst") and not Path(text + ".sst").exists():
        return text[: -len(".sst")]
    return text


def resolve_stream(path: Path | str) -> Path:
    """Return the SST stream that a path names. Raise ConfigError unless it is a single stream."""
    found = resolve_source(Path(path), "sst")
    if PATTERN.search(found.name):
        raise ConfigError(f"{found}: with %T in its name, {ONE_STREAM_PER_ITERATION}.")
    return found


def writer_note_path(path: Path | str, contact: Contact | None = None) -> WriterStatusFile:
    """Return the status file that Billow's writer keeps next to its contact file.

    It describes the writer of `contact`, or of the present contact file, but no earlier one.
    """
    name = contact_name(path)
    text = contact.text if contact and contact.text else contact_text(Path(name + ".sst"))
    return WriterStatusFile(file=Path(name + ".writer"), contact=text)


def read_contact(path: Path | str) -> tuple[Contact | None, str]:
    """Return (contact, "") if the writer may be reachable, otherwise (None, reason)."""
    file = Path(contact_name(path) + ".sst")
    try:
        mark, content = _read(file)
    except FileNotFoundError:
        if Path(path).is_dir():
            return None, f"{path} is a folder, not an SST contact file; try engine zarr or bp5"
        if numbered := next(file.parent.glob(f"{glob.escape(file.stem)}_[0-9]*.sst"), None):
            return None, f"there is only {numbered.name}; it seems that {ONE_STREAM_PER_ITERATION}"
        return None, "there is no contact file: the writer has not started, or writes elsewhere"
    except IsADirectoryError:
        return None, f"{file} is a folder, not an SST contact file; try engine bp5"
    except OSError as e:
        hint = f"; its writer can share it with {SHARE}=1" if isinstance(e, PermissionError) else ""
        return None, f"the contact file cannot be read: {e.strerror}{hint}"
    text = content.decode("ascii", "replace")
    if wrong := contact_problem(text):
        return None, f"{file} is not a valid contact file: {wrong}"
    contact = Contact(path=str(path), text=text, mark=mark)
    note = writer_note_path(path, contact)
    life = note.life()
    if life in (WriterState.LOST, WriterState.STOPPED, WriterState.CLOSED):
        return None, f"its contact file exists, but its writer is {life.value}"
    return replace(contact, version=note.version()), ""


def _read(file: Path) -> tuple[tuple[int, ...], bytes]:
    """Return the mark and content from one descriptor, as a new writer may replace the file."""
    with file.open("rb") as opened:
        facts = os.fstat(opened.fileno())
        content = opened.read(MAX_CONTACT_BYTES)
    return (facts.st_ino, facts.st_mtime_ns), content


def contact_problem(text: str) -> str:
    """Return why a contact text is invalid, or "" if it is valid.

    Line 1 is `#ADIOS2-SST v0`. Line 2 is a memory address in the writer and a base64 attribute
    list. The list starts with four bytes: byte order, number of integers, number of other
    attributes, and one more. An integer takes 8 bytes. Other attributes have a 4-byte name and a
    4-byte kind; text and opaque kinds add a 2-byte length and the content. Checking stops at an
    unknown kind.
    """
    first, _, second = text.partition("\n")
    if not text:
        return "it is empty (possibly still being written)"
    if not first.startswith(MAGIC):
        return f"its first line must be '{MAGIC}0', got {first[:40]!r}"
    found = re.fullmatch(r"0x[0-9a-fA-F]+:([A-Za-z0-9+/]+={0,2})\s*", second)
    if not found:
        return "its address is incomplete (possibly still being written)"
    try:
        data = base64.b64decode(found[1], validate=True)
    except binascii.Error, ValueError:
        return "its address is truncated (possibly still being written)"
    if len(data) < 4 or data[0] != 0:
        return "" if len(data) >= 4 else "its address is truncated (possibly still being written)"
    at = 4 + 8 * data[1]
    for _ in range(data[2]):
        at += 8
        kind = int.from_bytes(data[at - 4 : at], "little")
        if at <= len(data) and kind not in (TEXT, OPAQUE):
            break
        at += 2 + int.from_bytes(data[at : at + 2], "little")
    return "" if at <= len(data) else "its address is truncated (possibly still being written)"


def explain_hang(seconds: float) -> str:
    """Return the message for a hung Open."""
    return (
        f"the writer did not answer within {seconds:g} s while the stream was being opened. "
        "Either its next step takes longer (readers are admitted once per step), or it is "
        "suspended."
    )


@contextmanager
def private_contact_file(contact: Contact) -> Iterator[str]:
    """Write the contact to a temporary file and yield the name to open."""
    with tempfile.TemporaryDirectory(prefix="billow-contact-") as folder:
        name = str(Path(folder) / Path(contact_name(contact.path)).name)
        Path(name + ".sst").write_text(contact.text)
        yield name
