"""The released ends of the helper processes' protocols, over `workflow.process`."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from workflow.errors import StreamBroken
from workflow.process.channel import HEADER, SharedMemoryChannel
from workflow.streams.hdf5.client import FileClient, FileService
from workflow.streams.hdf5.contents import Skipped
from workflow.types import Array

PUT, DOOR, END = b"put ", b"door", b"end "


def send_command(line: socket.socket, kind: bytes) -> None:
    """Send a command that carries no object."""
    line.send(kind)


def receive(line: socket.socket) -> tuple[bytes, Any]:
    """Return the next command and, for PUT, the object that a `SharedMemoryBuffer` sent.

    Raises:
        StreamBroken: The sender has exited.
    """
    message = line.recv(HEADER.size, socket.MSG_PEEK)
    if not message:
        raise StreamBroken("the producer exited without closing the stream.")
    if len(message) < HEADER.size:
        return line.recv(HEADER.size), None
    return PUT, SharedMemoryChannel(line).receive()


def _selections(wanted: Sequence[Any]) -> list[Any]:
    """Accept (variable, start, count) as well as (variable, (start, count))."""
    return [(name, tuple(span) if len(span) == 2 else span[0]) for name, *span in wanted]


class ApiClient(FileClient):
    """A `FileClient` that takes requests by name."""

    def ask(self, *request: Any, within_s: float = 30.0) -> Any:
        """Send a request and return the body of the reply. Raise DataError on failure."""
        name, *arguments = request
        if name == "open":
            path, *options = arguments
            return self.open(Path(path), **dict(*options))
        result = self._call(within_s, getattr(FileService, name), *arguments)
        return result.reason if isinstance(result, Skipped) else result

    def arrays(self, wanted: Sequence[Any]) -> list[Array]:
        """Fetch spans of variables."""
        return [np.array(array) for array in self.fetch(_selections(wanted))]


class ApiServer:
    """A `FileService` whose replies are tuples that begin with their kind."""

    def __init__(self) -> None:
        self._service = FileService()

    def open(
        self, path: str, *, random_access: bool = False, unclosed: bool = False
    ) -> tuple[Any, ...]:
        self._service.open(Path(path), unclosed, random_access)
        return ("opened",)

    def next(self) -> tuple[Any, ...]:
        result = self._service.next()
        if isinstance(result, Skipped):
            return ("skipped", result.reason)
        return ("end",) if result is None else ("iteration", result)

    def spans(self, variable: str) -> tuple[Any, ...]:
        return ("spans", self._service.spans(variable))

    def fetch(self, wanted: Sequence[Any]) -> list[Array]:
        return self._service.fetch(_selections(wanted))

    def release(self) -> tuple[Any, ...]:
        self._service.release()
        return ("done",)

    def close(self) -> tuple[Any, ...]:
        self._service.close()
        return ("done",)


def serve(connection: Connection) -> None:
    """Answer (method of `ApiServer`, *arguments) until the connection closes.

    The reply to "fetch" is ("arrays", [(shape, dtype), ...]), followed by the bytes of each array.
    """
    server = ApiServer()
    while True:
        try:
            name, *arguments = connection.recv()
        except EOFError:
            return
        options = arguments.pop() if name == "open" and len(arguments) > 1 else {}
        try:
            reply = getattr(server, name)(*arguments, **options)
        except Exception as e:
            connection.send(("error", f"{type(e).__name__}: {e}"))
            continue
        if name != "fetch":
            connection.send(reply)
            continue
        connection.send(("arrays", [(array.shape, array.dtype.str) for array in reply]))
        for array in reply:
            if array.size:
                connection.send_bytes(array.tobytes())
