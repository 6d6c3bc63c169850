"""Terminate a helper process when its parent dies."""

from __future__ import annotations

import ctypes
import logging
import os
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
