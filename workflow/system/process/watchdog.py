"""A timeout for uninterruptible native calls.

ADIOS2's Open hangs if the writer is suspended or uses another protocol version. It holds the GIL,
so no signal handler or thread can intervene. A small child process therefore prints the reason and
kills its parent at the deadline. Readers have their own processes, so the run sees a failure
instead of hanging.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from workflow.system.process.spawn import spawn

CHILD = """
import os, select, signal, sys
pid, seconds, words = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3]
ready, _, _ = select.select([sys.stdin], [], [], seconds)
if not ready and os.getppid() == pid:
    sys.stderr.write(words + "\\n")
    sys.stderr.flush()
    os.kill(pid, signal.SIGKILL)
"""


@contextmanager
def kill_on_timeout(seconds: float, *, words: str) -> Iterator[None]:
    """Print `words` and SIGKILL this process if the body takes longer than `seconds`."""
    command = [sys.executable, "-I", "-S", "-c", CHILD, str(os.getpid()), str(seconds), words]
    with spawn(command, stdin=subprocess.PIPE):  # leaving closes the pipe, which ends the child
        yield
