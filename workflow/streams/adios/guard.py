"""Watch a reader's Open, which holds Python's lock until the writer admits the reader.

Open listens on all addresses. It names a missing data transport, and a writer of another
generation, only on standard error. With such a writer, both sides then wait for each other. A
second interpreter, which has a lock of its own, therefore confines the ports and ends that wait.

Only Billow's helper processes have one, as it breaks PyTorch's autograd in its process for good.
Other processes connect only to Billow's own producers, which admit them at once.
"""

from __future__ import annotations

import atexit
import os
import re
import socket
import sys
from collections.abc import Iterator
from concurrent import interpreters
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from workflow.errors import ConfigError
from workflow.streams.sst.generations import remedy
from workflow.streams.sst.presence import adios_version
from workflow.system import sockets
from workflow.system.memory_files import create_memory_file
from workflow.system.processes import STDERR

MISSING = re.compile(rb"The writer is using the (\S+) DataPlane")
MISMATCH = b"this likely means a version mismatch"

_is_helper = False


def declare_helper() -> None:
    """Say that this process runs neither PyTorch nor code of the user."""
    global _is_helper
    _is_helper = True


@contextmanager
def guarding_open(path: Path | str, *, own_address: str | None, port: int | None) -> Iterator[None]:
    """Hold back standard error while the body opens the stream at `path`, whose port is given.

    Raises:
        ConfigError: The body failed, as this build of ADIOS2 lacks the writer's transport, or as
            the two versions cannot talk.
    """
    with open(create_memory_file("billow-stderr"), "rb", buffering=0) as held:
        original = os.dup(STDERR)
        os.dup2(held.fileno(), STDERR)
        try:
            with _guard(own_address, held.fileno(), port):
                yield
        except RuntimeError as e:
            held.seek(0)
            error = _explained(path, held.read())
            if error is None:
                raise
            os.ftruncate(held.fileno(), 0)
            raise error from e
        finally:
            os.dup2(original, STDERR)
            os.close(original)
            held.seek(0)
            with suppress(OSError):
                os.write(STDERR, held.read())


@contextmanager
def _guard(address: str | None, messages: int, port: int | None) -> Iterator[None]:
    """Run `sockets.guard` beside the body, or else confine the ports after it."""
    if not _is_helper:
        earlier = sockets.open_sockets()
        yield
        sockets.confine_listeners(earlier, address)
        return
    ours, theirs = socket.socketpair()
    with ours, theirs:
        arguments = theirs.fileno(), address, messages, MISMATCH, port
        thread = _second_interpreter().call_in_thread(sockets.guard, *arguments)
        try:
            ours.recv(1)
            yield
        finally:
            ours.send(b"!")
            thread.join()


@cache  # a helper reads many members of an ensemble
def _second_interpreter() -> interpreters.Interpreter:
    interpreter = interpreters.create()
    atexit.register(interpreter.close)
    search_path = [folder for folder in sys.path if isinstance(folder, str)]
    interpreter.exec(f"import sys; sys.path[:] = {search_path!r}; import {sockets.__name__}")
    return interpreter


def _explained(path: Path | str, printed: bytes) -> ConfigError | None:
    if MISMATCH in printed:
        own = adios_version()
        return ConfigError(
            f"{path}: its writer's ADIOS2 cannot talk to {own}, which Billow could not know in "
            f"advance. Start the simulation again, as it now hangs. {remedy(own)}"
        )
    found = MISSING.search(printed)
    if not found:
        return None
    transport = found[1].decode().upper()
    why = "this build of ADIOS2 lacks"
    if transport == "MPI":
        why = "needs readers that are MPI programs"
    return ConfigError(
        f"{path}: the writer chose the {transport} data transport, which "
        f"{why}. Restart it with the SST engine parameter "
        "DataTransport=WAN: in WarpX, <diag>.adios2_engine.parameters.DataTransport = WAN; "
        'in PIConGPU and openPMD-api, {"adios2": {"engine": {"parameters": '
        '{"DataTransport": "WAN"}}}}.'
    )
