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
from pathlib import Path

from workflow.errors import OtherGeneration
from workflow.streams.sst.contact import Contact, writer_note_path
from workflow.streams.sst.routes import local_writer
from workflow.streams.sst.tuning import reader_environment
from workflow.system.processes import python_environment

FIRST_NEW = (2, 13)
OLDER = Path(sys.prefix, "adios2-2.12")
STATUS_S = 0.5  # for a writer of Billow to state its version, after its contact
LIBRARY = re.compile(r"/libadios2_core\w*\.so\.([\d.]+)")


def is_older(version: str) -> bool | None:
    """Return whether a version is of the older generation, or None if it is unknown."""
    found = re.match(r"(\d+)\.(\d+)", version)
    return None if found is None else (int(found[1]), int(found[2])) < FIRST_NEW


def require_same_generation(path: Path | str, contact: Contact, *, own: str) -> None:
    """Raise OtherGeneration unless this version of ADIOS2 can talk to the writer of a contact.

    A writer of unknown version counts as older if `OLDER` is installed.
    """
    version = contact.version or _loaded_version(contact.text)
    if not version and OLDER.is_dir():
        time.sleep(STATUS_S)
        version = writer_note_path(path, contact).version()
    needs_older = is_older(version) if version else OLDER.is_dir() or is_older(own)
    if needs_older != is_older(own):
        raise OtherGeneration(
            f"{path}: its writer has ADIOS2 {version or '2.12 or older'}, which cannot talk to "
            f"{own}. {remedy(own)}"
        )


def _loaded_version(contact: str) -> str:
    """Return that of the shared library of a writer on this host, or ""."""
    with suppress(OSError):
        pid = local_writer(contact)
        if pid and (found := LIBRARY.search(Path(f"/proc/{pid}/maps").read_text())):
            return found[1]
    return ""


def remedy(own: str) -> str:
    """Say how to read a writer of another generation than this version's."""
    pip = f"{shlex.quote(sys.executable)} -m pip install"
    older = shlex.quote(str(OLDER))
    if not is_older(own):
        return f"For 2.10 to 2.12, run: {pip} --no-deps --target {older} 'adios2==2.12.*'"
    if OLDER.is_dir():
        return f"For 2.13 or later, delete {older}"
    return f"For 2.13 or later, run: {pip} --upgrade adios2"


class Generation:
    """Chooses the ADIOS2 of the helper processes for one stream."""

    _last_was_older = False  # the next stream is likely to be of the same solver

    def __init__(self) -> None:
        self._is_older = Generation._last_was_older
        self._has_switched = False

    def environment(self) -> dict[str, str]:
        """Return that of a helper process."""
        environment = reader_environment(python_environment())
        if self._is_older:
            environment["PYTHONPATH"] = os.pathsep.join([str(OLDER), environment["PYTHONPATH"]])
        return environment

    def switch(self) -> bool:
        """Choose the other generation, and return False if none is left to try."""
        if self._has_switched or not OLDER.is_dir():
            return False
        self._has_switched = True
        self._is_older = Generation._last_was_older = not self._is_older
        return True
