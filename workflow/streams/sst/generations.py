"""The two generations of SST, which cannot talk: ADIOS2 2.10 to 2.12, and 2.13 or later.

A request of the wrong generation makes the writer hang, and a contact does not show the right one.
A reader therefore finds it out beforehand. Its helper process is then started again with the other
one, if the environment has an older ADIOS2 in `OLDER`.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
import time
from contextlib import suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path

from workflow.errors import OtherGeneration
from workflow.streams.sst.contact import MAGIC, Contact, writer_note_path
from workflow.streams.sst.routes import local_writer
from workflow.streams.sst.tuning import reader_environment
from workflow.system.processes import python_environment

FIRST_NEW = (2, 13)
OLDER = Path(sys.prefix, "adios2-2.12")
STATUS_S = 0.5  # for a writer of Billow to state its version, after its contact
LIBRARIES = (r"/.*/(lib)?open[pP][mM][dD]\S*\.so\S*", r"/.*/libadios2_core\.so\S*")
OLDER_MESSAGE = b"PeerSetup"  # the name of one that SST has lost in 2.13


def is_older(version: str) -> bool | None:
    """Return whether a version is of the older generation, or None if it is unknown."""
    found = re.match(r"(\d+)\.(\d+)", version)
    return None if found is None else (int(found[1]), int(found[2])) < FIRST_NEW


def require_same_generation(path: Path | str, contact: Contact, *, own: str) -> None:
    """Raise OtherGeneration unless this version of ADIOS2 can talk to the writer of a contact.

    A writer of unknown version counts as older if `OLDER` is installed.
    """
    needs_older = is_older(contact.version)
    if needs_older is None:
        needs_older = _runs_older_code(contact.text)
    if needs_older is None and OLDER.is_dir():
        time.sleep(STATUS_S)
        needs_older = is_older(writer_note_path(path, contact).version()) is not False
    if needs_older not in (None, is_older(own)):
        version = "2.12 or older" if needs_older else "2.13 or later"
        raise OtherGeneration(
            f"{path}: its writer has ADIOS2 {version}, which cannot talk to {own}. {remedy(own)}"
        )


def _runs_older_code(contact: str) -> bool | None:
    """Look at the binaries of a writer on this host. Return None if that tells nothing."""
    pid = local_writer(contact)
    if pid is None:
        return None
    with suppress(OSError):
        mapped = Path(f"/proc/{pid}/maps").read_text()
        # The wheel of openPMD-api has its own ADIOS2, also if its program imports another.
        libraries = [found[0] for name in LIBRARIES if (found := re.search(name, mapped))]
        for binary in (*libraries, f"/proc/{pid}/exe"):
            with open(binary, "rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as code:
                if code.find(MAGIC.encode()) >= 0:
                    return code.find(OLDER_MESSAGE) >= 0
    return None


def remedy(own: str) -> str:
    """Say how to read a writer of another generation than this version's."""
    pip = f"{shlex.quote(sys.executable)} -m pip install"
    older = shlex.quote(str(OLDER))
    if not is_older(own):
        return f"For 2.10 to 2.12, run: {pip} --no-deps --target {older} 'adios2==2.12.*'"
    if OLDER.is_dir():
        return f"For 2.13 or later, delete {older}"
    return f"For 2.13 or later, run: {pip} --upgrade adios2"


def older_environment() -> dict[str, str]:
    """Return that of a Python program that uses the ADIOS2 in `OLDER`."""
    environment = python_environment()
    return environment | {"PYTHONPATH": os.pathsep.join([str(OLDER), environment["PYTHONPATH"]])}


class Generation:
    """Chooses the ADIOS2 of the helper processes for one stream."""

    _last_was_older = False  # the next stream is likely to be of the same solver

    def __init__(self) -> None:
        self._is_older = Generation._last_was_older
        self._has_switched = False

    def environment(self) -> dict[str, str]:
        """Return that of a helper process."""
        return reader_environment(older_environment() if self._is_older else python_environment())

    def switch(self) -> bool:
        """Choose the other generation, and return False if none is left to try."""
        if self._has_switched or not OLDER.is_dir():
            return False
        self._has_switched = True
        self._is_older = Generation._last_was_older = not self._is_older
        return True
