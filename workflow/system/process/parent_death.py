"""Terminate a process when the process that started it dies, even if it hangs."""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import signal
import weakref

from workflow.system.processes import reserve_standard_descriptors

LIFELINE = "BILLOW_LIFELINE"  # environment variable: the descriptor of the child's end
LINGER_S = 5  # see `linger_after_parent`


class Lifeline:
    """A pipe to one child; see `spawn`. The child is killed when the parent's end closes.

    That happens when the parent calls `cut`, drops this object or dies. It does not depend on the
    thread that started the child, and it reaches an orphan too.
    """

    def __init__(self) -> None:
        reserve_standard_descriptors()
        self.child_end, parent_end = os.pipe()
        self.cut = weakref.finalize(self, os.close, parent_end)
        self.cut.atexit = False  # an exit handler may still want to close a stream
        _lifelines.add(self)


_lifelines: weakref.WeakSet[Lifeline] = weakref.WeakSet()
_own_ends: list[int] = []  # of the lifeline to this process


def _close_inherited_ends() -> None:
    """Keep a forked process, such as a worker of a pool, from keeping the children alive."""
    for lifeline in _lifelines:
        lifeline.cut()


os.register_at_fork(after_in_child=_close_inherited_ends)


def exit_with_parent() -> None:
    """Have the kernel kill this process when its `Lifeline` closes, if it was given one.

    Raises:
        EOFError: It has already closed.
    """
    if descriptor := os.environ.pop(LIFELINE, None):
        exit_with_pipe(int(descriptor))
        _own_ends.append(int(descriptor))


def linger_after_parent() -> None:
    """Delay the effect of `exit_with_parent` by `LINGER_S`, and leave the parent's process group.

    A Python handler would not run while a library hangs with the interpreter lock. So the pipe
    sends the signal whose number is `LINGER_S`, and its handler is the C function `alarm`.
    """
    os.setpgid(0, 0)
    for number in (LINGER_S, signal.SIGALRM):
        signal.signal(number, signal.SIG_IGN)  # discards one that is pending
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    libc = ctypes.CDLL(None)
    libc.signal(LINGER_S, libc.alarm)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (LINGER_S, signal.SIGALRM))
    for pipe in _own_ends:
        fcntl.fcntl(pipe, fcntl.F_SETSIG, LINGER_S)


def exit_with_pipe(pipe: int) -> None:
    """Have the kernel kill this process when the other end of a pipe is closed.

    Raises:
        EOFError: The other end is already closed.
    """
    fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)
    poller = select.poll()
    poller.register(pipe, select.POLLIN)
    if poller.poll(0):
        raise EOFError("The process that started this one has ended.")
