"""Three settings of a process through which a stream runs; the engine offers none of them.

Measured with ADIOS2 2.12.1 (`billow bench stream` has the rows):

- SST's sockets wait for an acknowledgement before they send a small message (Nagle's algorithm),
  and the other side takes up to 40 ms to give one. With several small requests under way, which a
  selection is, a step then takes 40 ms whatever its size. Both ends have to send at once.
- glibc gives every freed block of more than 128 KiB back to the system, which fills it with zeros
  anew, page by page: half of a writer's processor time.
- A reader's engine makes its variables anew in every step, and remembers each address that one ever
  had. As malloc hands out ever new ones, each step takes longer than the one before: over 3000
  small steps 4.0 ms each, in place of 1.8. With room for them all in malloc's cache of freed blocks
  they stay where they are. Only the environment that a process starts with can say so.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import stat
from collections.abc import Mapping

M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4  # of mallopt(3)
EVERY = 16  # steps: then sockets are looked at although there are as many files as before
KEPT_BYTES = 2**31 - 1  # at the top of the heap, before any is given back: an int


TUNABLES, CACHE = "GLIBC_TUNABLES", "glibc.malloc.tcache_count"
BLOCKS = 2000  # of one size in the cache: more than a step has variables


def reader_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment of a process that will read a stream; a choice that is in it stays."""
    chosen = environment.get(TUNABLES, "")
    if CACHE in chosen:
        return dict(environment)
    return {**environment, TUNABLES: ":".join(filter(None, (chosen, f"{CACHE}={BLOCKS}")))}


def keep_freed_memory() -> None:
    """Have malloc use freed blocks again, whatever their size, rather than ask for new pages.

    For the rest of this process; without effect where there is no mallopt(3). The process stays as
    big as it ever was, which for a stream it would be again with the next step.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(M_MMAP_MAX, 0)


class NoDelaySockets:
    """Sockets that are opened after this was made, and how to have them send at once.

    An engine hides its sockets, but they are open files of this process: /dev/fd lists them.
    """

    def __init__(self) -> None:
        self._known = _sockets()
        self._open, self._turns = 0, 0

    def turn(self) -> None:
        """Set TCP_NODELAY on new ones; peers may come at any time. To be called at every step."""
        self._turns += 1
        count = _open_files()
        if count and count == self._open and self._turns % EVERY:
            return
        self._open, now = count, _sockets()
        for descriptor, _ in now - self._known:
            try:
                with socket.socket(fileno=os.dup(descriptor)) as copy:
                    copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            except OSError:
                continue  # gone meanwhile, or not of TCP
        self._known = now


def _open_files() -> int:
    """How many this process has; 0 where the system does not say so at once."""
    try:
        return os.stat("/proc/self/fd").st_size  # since Linux 6.2
    except OSError:
        return 0


def _sockets() -> set[tuple[int, int]]:
    """(descriptor, inode) of every socket; empty where the system has no /dev/fd."""
    found = set()
    with contextlib.suppress(OSError):
        for name in os.listdir("/dev/fd"):
            with contextlib.suppress(OSError, ValueError):  # of the listing itself
                facts = os.fstat(int(name))
                if stat.S_ISSOCK(facts.st_mode):
                    found.add((int(name), facts.st_ino))
    return found
