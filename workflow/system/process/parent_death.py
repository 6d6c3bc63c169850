"""Terminate a process when the process that started it dies, even if it hangs."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import weakref

from workflow.system.processes import reserve_standard_descriptors

LIFELINE = "BILLOW_LIFELINE"  # environment variable: the descriptor of the child's end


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
