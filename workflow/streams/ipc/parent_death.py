"""Ending with the process that started this one, whatever ends it."""

from __future__ import annotations

import ctypes
import logging
import os
import signal

log = logging.getLogger(__name__)

SET_PARENT_DEATH_SIGNAL = 1  # of prctl, Linux only
PARENT_PID = "BILLOW_PARENT_PID"  # set by the parent, which may die while this process starts


def exit_with_parent() -> None:
    """From now on this process is killed when its parent dies, however that comes about."""
    parent = int(os.environ.pop(PARENT_PID, os.getppid()))
    try:
        ctypes.CDLL(None, use_errno=True).prctl(SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    except (OSError, AttributeError):
        log.info("this system cannot tie a process's life to its parent's")
    if os.getppid() != parent:
        os._exit(3)
