"""A look through a BP series in a process apart: a damaged file may crash or hang the engine.

ADIOS2 trusts what it reads: a flipped bit in its metadata can end the process that opens it. What
is asked before a run starts is therefore asked of a child, whose death is an error with a name.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from workflow.errors import BillowError, DataError
from workflow.utils.processes import PYTHON, python_environment

if TYPE_CHECKING:
    from workflow.streams.probe import RecordingInfo

log = logging.getLogger(__name__)

SILENCE_S = 60.0  # of the child; it speaks at every iteration


def describe_in_subprocess(
    path: Path | str, engine: str, *, silence_s: float = SILENCE_S
) -> RecordingInfo:
    """`probe.describe` in a child. Raises DataError if the child dies or hangs."""
    seen = "none"
    with _child(path, engine) as (process, connection):
        while True:
            try:
                if not connection.poll(silence_s):
                    why = f"hung: it said nothing for {silence_s:g} s"
                    break
                kind, *answer = connection.recv()
            except (EOFError, OSError):
                why = _exit_reason(process)
                break
            if kind == "iteration":
                seen = str(answer[0])
            elif kind == "log":
                log.log(answer[0], "%s", answer[1])
            elif kind == "error":
                raise answer[0]
            else:
                return answer[0]  # type: ignore[no-any-return]
    raise DataError(
        f"{path}: wanted a whole BP series, got one that ADIOS2 cannot read: the process that "
        f"looked through it {why} (last iteration read: {seen}). The file is damaged: copy it again"
        ", or read only what comes before."
    )


@contextmanager
def _child(path: Path | str, engine: str) -> Iterator[tuple[subprocess.Popen[bytes], Connection]]:
    ours, theirs = socket.socketpair()
    code = "from workflow.streams.probe_main import run_probe; run_probe()"
    with theirs:
        process = subprocess.Popen(
            [*PYTHON, "-c", code, str(theirs.fileno()), str(path), engine],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
            env=python_environment(),
        )
    connection = Connection(ours.detach())
    try:
        yield process, connection
    finally:
        connection.close()
        process.kill()
        process.wait()


def _exit_reason(process: subprocess.Popen[bytes]) -> str:
    try:
        code = process.wait(10.0)
    except subprocess.TimeoutExpired:
        return "hung at its end"
    if code < 0:
        with contextlib.suppress(ValueError):
            return f"was ended by {signal.Signals(-code).name}"
    return f"ended with exit code {code}"


def run_probe() -> None:
    """What the child does: describe a series, and say at every step how far it is."""
    connection, (path, engine) = Connection(int(sys.argv[1])), sys.argv[2:]
    logging.basicConfig(handlers=[_ToParent(connection)], level=logging.WARNING)
    try:
        from workflow.streams.probe import describe

        described = describe(path, engine, tell=lambda n: connection.send(("iteration", n)))
    except BillowError as e:
        connection.send(("error", e))
    except Exception as e:  # nothing of ours: say so, and not just that the child ended
        connection.send(("error", DataError(f"{path}: cannot be read: {type(e).__name__}: {e}")))
    else:
        connection.send(("done", described))
    connection.close()
    os._exit(0)  # an engine that has read a damaged file may crash in its destructors


class _ToParent(logging.Handler):
    def __init__(self, connection: Any) -> None:
        super().__init__()
        self._connection = connection

    def emit(self, record: logging.LogRecord) -> None:
        self._connection.send(("log", record.levelno, record.getMessage()))
