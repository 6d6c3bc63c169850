"""Start a child process, which may be tied to the life of this one."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from workflow.system.process.parent_death import LIFELINE, Lifeline
from workflow.system.processes import python_environment


def spawn(
    command: Sequence[str | Path],
    *,
    environment: Mapping[str, str] | None = None,
    message: bytes | None = None,
    log: Path | None = None,
    blocked: Collection[int] = (),
    lifeline: Lifeline | None = None,
    pass_fds: Collection[int] = (),
    **options: Any,
) -> subprocess.Popen[bytes]:
    """Start a command. Its standard input is empty unless `message` or `stdin` is given.

    Args:
        command: The program and its arguments.
        environment: Its variables; by default `python_environment()`.
        message: Its whole standard input. Other users can read a command line, but not this.
        log: A file to which its standard output and error are appended.
        blocked: Signals that it starts with blocked. SIG_IGN would come too late for a process
            that is starting, and SST replaces that with a SIGINT handler that exits.
        lifeline: A new one, for a child that calls `exit_with_parent`.
        pass_fds: Descriptors that it inherits.
        options: Further arguments of `subprocess.Popen`.

    Raises:
        OSError: The log cannot be opened, or the command cannot be started.
    """
    variables = dict(python_environment() if environment is None else environment)
    streams: dict[str, Any] = {"stdin": subprocess.DEVNULL if message is None else subprocess.PIPE}
    with ExitStack() as stack:
        if lifeline is not None:
            stack.callback(os.close, lifeline.child_end)
            variables[LIFELINE] = str(lifeline.child_end)
            pass_fds = [*pass_fds, lifeline.child_end]
        if log is not None:
            log.parent.mkdir(parents=True, exist_ok=True)
            streams["stdout"] = streams["stderr"] = stack.enter_context(log.open("ab"))
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, blocked)  # the child inherits it
        stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        process = subprocess.Popen(command, env=variables, pass_fds=pass_fds, **streams | options)
    if message is not None:
        assert process.stdin is not None
        with process.stdin:
            process.stdin.write(message)
    return process
