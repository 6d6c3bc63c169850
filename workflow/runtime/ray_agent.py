"""Run a raylet's agent or worker so that the kernel kills it with the raylet.

    python -I -S ray_agent.py PROGRAM [ARGUMENT ...]

An orphaned agent otherwise tries for a minute to report the raylet's death to a head that is gone
too, and a starting worker tries as long to connect. Only the standard library is imported, for a
quick start.
"""

import ctypes
import os
import signal
import sys

SET_PARENT_DEATH_SIGNAL = 1  # prctl option; it persists across exec

if __name__ == "__main__":
    ctypes.CDLL(None).prctl(SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    if os.getppid() == int(os.environ.get("RAY_RAYLET_PID", os.getppid())):
        os.execv(sys.argv[1], sys.argv[1:])
