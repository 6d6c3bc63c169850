"""Read the Python stacks of another process, even if it hangs in native code."""

from __future__ import annotations

import faulthandler
import os
import signal
import time
from contextlib import suppress
from functools import cache

from workflow.system.memory_files import create_memory_file, find_memory_file

FILE = "billow-stacks"
REQUEST = signal.SIGURG  # a process without a handler ignores it
PAUSE_S = 0.05
PAUSES = 10  # for the process to answer


@cache
def offer_stacks() -> None:
    """Let `read_stacks` work on this process."""
    with suppress(OSError):
        faulthandler.register(REQUEST, file=create_memory_file(FILE), all_threads=True)


def read_stacks(pid: int) -> str:
    """Return the stacks of a local process's threads, or "" if it is suspended or gone."""
    path = find_memory_file(pid, FILE)
    if path is None:
        return ""
    text = b""
    with suppress(OSError), open(path, "rb") as file:
        file.seek(0, os.SEEK_END)
        os.kill(pid, REQUEST)
        for _ in range(PAUSES):
            time.sleep(PAUSE_S)
            more = file.read()
            if text and not more:
                break
            text += more
    return text.decode(errors="replace").strip()
