"""Terminate a process when the process that started it dies, even if it hangs."""

from __future__ import annotations

import ctypes
import fcntl
import logging
import os
import select
import signal

log = logging.getLogger(__name__)

SET_PARENT_DEATH_SIGNAL = 1  # prctl option, Linux only
PARENT_PID = "BILLOW_PARENT_PID"  # set by the parent, which may die while this process starts


def exit_with_parent() -> None:
    """Have the kernel kill this process when its parent exits for any reason."""
    parent = int(os.environ.pop(PARENT_PID, os.getppid()))
    try:
        ctypes.CDLL(None, use_errno=True).prctl(SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    except (OSError, AttributeError):
        log.info("this system does not support killing a process when its parent dies")
    if os.getppid() != parent:
        os._exit(3)


def exit_with_pipe(pipe: int) -> None:
    """Have the kernel kill this process when the other end of a pipe is closed.

    Unlike `exit_with_parent`, this does not depend on the thread that started the process, and it
    works in an orphan.

    Raises:
        EOFError: The other end is already closed.
    """
    fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)
    poller = select.poll()
    poller.register(pipe, select.POLLIN)
    if poller.poll(0):
        raise EOFError
