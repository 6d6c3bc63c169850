"""Keep other users and other hosts out of an SST stream.

SST does not authenticate: whoever has read a stream's contact can take its outputs. ADIOS2 has no
setting for that file's mode, nor for the addresses on which it listens; see `system.sockets`.
"""

from __future__ import annotations

import os
from pathlib import Path

SHARE = "BILLOW_SHARE_STREAMS"  # environment variable: if 1, a stream's files follow the umask


def permissions(mode: int = 0o666) -> int:
    """Return the mode with which to create a file or folder that gives access to a stream."""
    return mode if os.environ.get(SHARE) == "1" else mode & 0o700


def reserve_contact(name: str) -> None:
    """Decide who may read the contact of the stream that any ADIOS2 opens next under a base name.

    ADIOS2 writes the contact into `NAME.tmp`, whose mode it keeps, and then renames that.
    """
    draft = Path(name + ".tmp")
    draft.unlink(missing_ok=True)
    draft.touch(permissions(), exist_ok=False)
