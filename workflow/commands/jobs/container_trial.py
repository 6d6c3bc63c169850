"""Runs in a container, and exits with the first of a job's requirements that it does not meet.

    container_trial PID NAMESPACE FOLDER...

PID is that of the container's command on the host, and NAMESPACE the host's namespace of PIDs.
The input must be the line `LINE`, which is printed again if all is well.
"""

from __future__ import annotations

import os
import select
import signal
import sys

from workflow.system.process.host import VARIABLE

LINE = "billow-trial"
WAIT_S = 2.0  # for input or a signal that has already been sent
SIGNALS = (signal.SIGUSR1, signal.SIGTERM)  # before a time limit, and at a preemption


def main(pid: str, namespace: str, *folders: str) -> None:
    """Try the container from inside."""
    if VARIABLE not in os.environ:
        sys.exit("It must pass on the environment's variables.")
    if os.readlink("/proc/self/ns/pid") != namespace:
        sys.exit("It must share the host's process IDs.")
    for folder in [os.environ[VARIABLE], *folders]:
        if not os.path.isdir(folder):
            sys.exit(f"It must bind the folder {folder}.")
    if _whole_input() != f"{LINE}\n".encode():
        sys.exit("It must pass on standard input, as `podman run` does with -i and without -t.")
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    for number in SIGNALS:
        os.kill(int(pid), number)
        if signal.sigtimedwait([number], WAIT_S) is None:
            sys.exit(
                f"It must pass on signals, but {number.name} did not arrive. In a wrapper script, "
                "start the container with `exec`."
            )
    sys.stdout.write(f"{LINE}\n")


def _whole_input() -> bytes | None:
    """Return the input, or None if it does not end. Its end is what stops Ray's nodes."""
    received = b""
    while sys.stdin is not None and select.select([0], [], [], WAIT_S)[0]:
        if not (more := os.read(0, 4096)):
            return received
        received += more
    return None


if __name__ == "__main__":
    main(*sys.argv[1:])
