"""Anonymous files in memory, which are freed with their last descriptor or mapping."""

from __future__ import annotations

import ctypes
import errno
import os
from contextlib import suppress

CLOSE_ON_EXEC = 1  # MFD_CLOEXEC


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new, empty file. `name` appears in /proc/PID/fd.

    This calls the C library, because Pythons that were built for an old one, such as conda's, have
    no `os.memfd_create`.

    Raises:
        OSError: The file cannot be created.
    """
    try:
        create = ctypes.CDLL(None, use_errno=True).memfd_create
    except AttributeError:
        raise OSError(errno.ENOSYS, "memfd_create needs Linux with glibc 2.27 or later") from None
    if (descriptor := int(create(name.encode(), CLOSE_ON_EXEC))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def find_memory_file(pid: int, name: str) -> str | None:
    """Return a path to a local process's file of this name, if it has one."""
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            path = f"/proc/{pid}/fd/{descriptor}"
            with suppress(OSError):
                if name in os.readlink(path):
                    return path
    return None
