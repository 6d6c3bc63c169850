"""Contact information of an SST stream: how a reader finds the writer.

The writer leaves it in a file, `NAME.sst`. Where there is no shared file system a reader cannot see
that file, so its text travels: whoever can see it (`read_contact`) hands it to the reader, which
puts it into a file of its own and opens that. A text that is cut off ends the process that opens it
(an assertion of the engine), so nothing is handed on that is not whole.
"""

from __future__ import annotations

import base64
import binascii
import os
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from workflow.streams.presence import WriterState, WriterStatusFile, adios_version

GRACE_S = 5.0  # past the deadline, before a reader that hangs in an open is given up
MAGIC = "#ADIOS2-SST v"
TEXT, OPAQUE = 3, 4  # kinds of attributes that say how long they are


@dataclass(frozen=True, kw_only=True)
class Contact:
    """How a stream is reached. `text` is empty for a file or a stream in memory."""

    path: str
    text: str = ""
    mark: tuple[int, ...] = ()  # inode and time [ns]: a writer that is back is not its past
    late: bool = False  # its stream is under way: readers are let in at its next step

    def age_s(self) -> float | None:
        """For how long the contact file has been there; None without one."""
        return time.time() - self.mark[1] / 1e9 if self.mark else None


def contact_name(path: Path | str) -> str:
    """The name that the engine appends ".sst" to."""
    text = str(path)
    if text.endswith(".sst") and not Path(text + ".sst").exists():
        return text[: -len(".sst")]
    return text


def writer_note_path(path: Path | str) -> WriterStatusFile:
    """The note that a writer of ours leaves beside its contact file."""
    return WriterStatusFile(file=Path(contact_name(path) + ".writer"))


def read_contact(path: Path | str) -> tuple[Contact | None, str]:
    """The contact of a writer that may be there, or None and why not, in words."""
    file = Path(contact_name(path) + ".sst")
    try:
        mark, content = _read(file)
    except FileNotFoundError:
        if Path(path).is_dir():
            return None, f"{path} is a folder, no contact file of SST; is it engine zarr or bp5?"
        return None, "there is no contact file: the writer has not started, or writes elsewhere"
    except IsADirectoryError:
        return None, f"{file} is a folder, no contact file of SST; is it engine bp5?"
    except OSError as e:
        return None, f"the contact file cannot be read: {e.strerror}"
    text = content.decode("ascii", "replace")
    if wrong := contact_problem(text):
        return None, f"{file} is no whole contact file: {wrong}"
    note = writer_note_path(path)
    life = note.life()
    if life in (WriterState.LOST, WriterState.STOPPED, WriterState.CLOSED):
        return None, f"its contact file is there, but its writer is {life.value}"
    if wrong := version_mismatch(note.version(), adios_version()):
        return None, wrong
    return Contact(path=str(path), text=text, mark=mark), ""


def _read(file: Path) -> tuple[tuple[int, ...], bytes]:
    """Mark and content of one and the same file, though a new writer may replace it meanwhile."""
    with file.open("rb") as opened:
        facts = os.fstat(opened.fileno())
        content = opened.read(1 << 16)
        if os.fstat(opened.fileno()).st_mtime_ns != facts.st_mtime_ns:
            content = b""  # it is just being written
    return (facts.st_ino, facts.st_mtime_ns), content


def contact_problem(text: str) -> str:
    """What keeps a text from being whole contact information, or nothing.

    `#ADIOS2-SST v0`, then on a line of its own an address in the writer and, in base64, a list of
    attributes: a byte for the byte order, the number of integers, the number of others, a byte;
    8 bytes for an integer, else a name and a kind of 4 bytes each and, for texts and opaque bytes,
    2 bytes with their length and themselves. What is of an unknown kind is not looked into.
    """
    first, _, second = text.partition("\n")
    if not text:
        return "it is empty; is it just being written?"
    if not first.startswith(MAGIC):
        return f"wanted '{MAGIC}0' in its first line, got {first[:40]!r}"
    found = re.fullmatch(r"0x[0-9a-fA-F]+:([A-Za-z0-9+/]+={0,2})\s*", second)
    if not found:
        return "its address is not whole; is it just being written?"
    try:
        data = base64.b64decode(found[1], validate=True)
    except (binascii.Error, ValueError):
        return "its address is cut off; is it just being written?"
    if len(data) < 4 or data[0] != 0:
        return "" if len(data) >= 4 else "its address is cut off; is it just being written?"
    at = 4 + 8 * data[1]
    for _ in range(data[2]):
        at += 8
        kind = int.from_bytes(data[at - 4 : at], "little")
        if at <= len(data) and kind not in (TEXT, OPAQUE):
            break
        at += 2 + int.from_bytes(data[at : at + 2], "little")
    return "" if at <= len(data) else "its address is cut off; is it just being written?"


def version_mismatch(theirs: str, ours: str) -> str:
    """Why two versions of ADIOS2 cannot talk over SST; nothing if they can, or are not known."""
    known = [re.match(r"(\d+)\.(\d+)", version) for version in (theirs, ours)]
    if None in known:
        return ""
    old = [(int(m[1]), int(m[2])) < (2, 11) for m in known if m]
    if old[0] == old[1]:
        return ""
    return (
        f"its writer has ADIOS2 {theirs}, this side {ours}: SST of 2.10 and of 2.11 or later "
        "refuse each other. Install one version on both sides, or use engine bp5"
    )


def explain_hang(seconds: float, version: str) -> str:
    """Why an open may hang; `version` of ADIOS2 is this side's."""
    return (
        f"the writer did not answer within {seconds:g} s and the open hangs. Its next step takes "
        "longer (a writer lets readers in at a step), it is suspended, or it speaks another "
        "version of SST: ADIOS2 2.10 and 2.11 or later refuse each other without an error; this "
        f"side is {version}. Use one ADIOS2 on both sides, or engine bp5."
    )


@contextmanager
def private_contact_file(contact: Contact) -> Iterator[str]:
    """The name to open: the contact's text, in a file of this process's own."""
    with tempfile.TemporaryDirectory(prefix="billow-contact-") as folder:
        name = str(Path(folder) / Path(contact_name(contact.path)).name)
        Path(name + ".sst").write_text(contact.text)
        yield name
