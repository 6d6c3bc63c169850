"""Notice stop signals in a user's process, whose handlers must stay as they are.

Python writes the number of each signal that has a Python handler to a wakeup descriptor. A listener
provides that descriptor, unless the process has its own, as with the handlers of asyncio. Those and
native handlers are noticed only when they interrupt `sleep`. Both ways need the main thread.
"""

from __future__ import annotations

import ctypes
import errno
import os
import select
import signal
import struct
import threading
import weakref
from contextlib import suppress

from workflow.system.process.signals import STOPS

NO_DESCRIPTOR = -1
SIGSET_BYTES = 128

_libc = ctypes.CDLL(None, use_errno=True)


class _SignalPipe:
    """The wakeup descriptor that all listeners share, as a process can have only one."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._ends: tuple[int, int] | None = None  # never closed: a handler may be writing
        self._listeners = 0
        self._stops = 0

    def attach(self) -> None:
        with self._lock:
            self._ends = self._ends or os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            self._listeners += 1
            self._replace(NO_DESCRIPTOR, self._ends[1])

    def detach(self) -> None:
        with self._lock:
            self._listeners -= 1
            if self._ends and not self._listeners:
                self._replace(self._ends[1], NO_DESCRIPTOR)

    def count_stops(self) -> int:
        with self._lock, suppress(BlockingIOError):
            while self._ends:
                self._stops += sum(number in STOPS for number in os.read(self._ends[0], 4096))
        return self._stops

    def leave_to_parent(self) -> None:
        """After a fork, keep the signals of the child from reaching the parent's listeners."""
        if self._ends:
            self._replace(self._ends[1], NO_DESCRIPTOR)
        self._ends = None
        self._lock = threading.RLock()

    def _replace(self, old: int, new: int) -> None:
        """Python can only swap the descriptor, so put back one that belongs to someone else."""
        if threading.current_thread() is not threading.main_thread():
            return
        found = signal.set_wakeup_fd(new, warn_on_full_buffer=False)
        if found != old:
            signal.set_wakeup_fd(found, warn_on_full_buffer=False)


_pipe = _SignalPipe()
os.register_at_fork(after_in_child=_pipe.leave_to_parent)


class StopListener:
    """Tells whether the process has got a stop signal since this object was made."""

    def __init__(self) -> None:
        _pipe.attach()
        self._detach = weakref.finalize(self, _pipe.detach)
        self._earlier_stops = _pipe.count_stops()
        self._was_interrupted = False

    def close(self) -> None:
        self._detach()

    def has_heard(self) -> bool:
        return self._was_interrupted or _pipe.count_stops() > self._earlier_stops

    def sleep(self, seconds: float, *, until_readable: int = NO_DESCRIPTOR) -> None:
        """Sleep until a stop signal at the latest. Other signals are delivered afterwards."""
        others = ctypes.create_string_buffer(SIGSET_BYTES)
        _libc.sigfillset(others)
        for number in set(STOPS) - signal.pthread_sigmask(signal.SIG_BLOCK, ()):
            _libc.sigdelset(others, number)
        watched = ctypes.create_string_buffer(struct.pack("ihh", until_readable, select.POLLIN, 0))
        timeout = struct.pack("ll", *divmod(round(seconds * 1e9), 10**9))
        if _libc.ppoll(watched, 1, timeout, others) < 0 and ctypes.get_errno() == errno.EINTR:
            self._was_interrupted = True
