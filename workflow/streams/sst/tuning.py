"""Socket and allocator tuning that ADIOS2 does not expose.

Measured with ADIOS2 2.12.1 (see `billow bench stream`):

- SST's sockets use Nagle's algorithm, and the peer delays acknowledgements by up to 40 ms. A
  selection sends several small requests, so a step takes 40 ms regardless of size. Both ends need
  TCP_NODELAY.
- glibc returns freed blocks over 128 KiB to the kernel, which zeroes each page again. This takes
  half of a writer's CPU time.
- A reader's engine recreates its variables in every step and remembers every address they have had,
  so steps slow down as malloc returns new addresses: 4.0 ms instead of 1.8 ms per step over 3000
  small steps. A larger tcache keeps the addresses stable, but can be set only in the environment at
  process start.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import threading
from collections.abc import Iterator, Mapping

from workflow.system.sockets import duplicate_socket, open_sockets

M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4  # of mallopt(3)
LOST_HOST_S = 30  # without an acknowledgement from another host
EVERY = 16  # steps between socket scans while the open files seem unchanged
KEPT_BYTES = 2**31 - 1  # free heap to keep before trimming; the largest C int
MAPPINGS = 2**16  # glibc's default of M_MMAP_MAX
_KEEPING = threading.Event()


TUNABLES, CACHE = "GLIBC_TUNABLES", "glibc.malloc.tcache_count"
BLOCKS = 2000  # cached blocks per size; more than the number of variables in a step


def reader_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with a larger malloc tcache, unless its size is already set."""
    chosen = environment.get(TUNABLES, "")
    if CACHE in chosen:
        return dict(environment)
    return {**environment, TUNABLES: ":".join(filter(None, (chosen, f"{CACHE}={BLOCKS}")))}


def keep_freed_memory() -> None:
    """Make malloc reuse freed blocks of any size instead of requesting new pages.

    This lasts for the life of the process, and does nothing without mallopt(3). Memory use stays at
    its peak, which a stream would reach again in the next step anyway.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(M_MMAP_MAX, 0)
        _KEEPING.set()


@contextlib.contextmanager
def mapping_large_blocks() -> Iterator[None]:
    """Suspend `keep_freed_memory` for blocks of many sizes, whose gaps would double the heap."""
    if not _KEEPING.is_set():
        yield
        return
    release_freed_memory()
    ctypes.CDLL(None).mallopt(M_MMAP_MAX, MAPPINGS)
    try:
        yield
    finally:
        keep_freed_memory()
        release_freed_memory()


def release_freed_memory() -> None:
    """Return the pages of freed blocks to the system. Does nothing without malloc_trim(3)."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


class NoDelaySockets:
    """Sets TCP_NODELAY on sockets opened after this object was created.

    The engine does not expose its sockets, so they are found through /dev/fd.
    """

    def __init__(self) -> None:
        self._known = self._earlier = open_sockets()
        self._open, self._turns = 0, 0

    def turn(self) -> None:
        """Set TCP_NODELAY on new sockets. Call this every step, as peers can join at any time."""
        self._turns += 1
        count = _open_files()
        # A new peer that replaces a lost one leaves the count unchanged.
        same = count and count == self._open and all(map(_is_open, self._known - self._earlier))
        if same and self._turns % EVERY:
            return
        self._open, now = count, open_sockets()
        for descriptor, _ in now - self._known:
            try:
                with duplicate_socket(descriptor) as copy:
                    copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    _detect_lost_host(copy)
            except OSError:
                continue  # already closed, or not TCP
        self._known = now


def _detect_lost_host(connection: socket.socket) -> None:
    """Time out a connection to a host that lost power, which would block the stream."""
    if connection.getpeername()[0] != connection.getsockname()[0]:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            connection.setsockopt(socket.IPPROTO_TCP, option, max(1, LOST_HOST_S // 6))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * LOST_HOST_S)


def _is_open(known: tuple[int, int]) -> bool:
    """Return whether a (descriptor, inode) still belongs to the same socket."""
    try:
        return os.fstat(known[0]).st_ino == known[1]
    except OSError:
        return False


def _open_files() -> int:
    """Return the number of open files, or 0 if the system has no cheap way to count them."""
    try:
        return os.stat("/proc/self/fd").st_size  # since Linux 6.2
    except OSError:
        return 0
