"""Authenticated TCP messages of JSON fields and named arrays. Nothing is unpickled."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workflow.system.tcp import authenticate

Arrays = Mapping[str, NDArray[Any]]

CONNECT_S = 60.0
NUMERIC = "biufc"  # kinds of arrays that are plain bytes


class Channel:
    """One end of a connection. Its methods raise OSError or EOFError if the peer is gone.

    Args:
        connected: A socket, which the channel takes over.
        key: The secret that both ends must prove they know; AuthenticationError if not.
        server: Whether this end accepted the connection.
    """

    def __init__(self, connected: socket.socket, key: bytes, *, server: bool) -> None:
        connected.setblocking(True)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection: Connection[Any, Any] = Connection(connected.detach())
        authenticate(self._connection, key, server=server)

    @classmethod
    def connect(cls, address: tuple[str, int], key: bytes) -> Channel:
        """Open a channel to a server."""
        return cls(socket.create_connection(address, CONNECT_S), key, server=False)

    def send(self, message: Mapping[str, Any], **groups: Arrays) -> None:
        """Send JSON-compatible fields, and further fields that each hold named arrays."""
        listed = {
            group: [(name, array.dtype.str, array.shape) for name, array in arrays.items()]
            for group, arrays in groups.items()
        }
        self._connection.send_bytes(json.dumps([message, listed]).encode())
        for array in (array for arrays in groups.values() for array in arrays.values()):
            left = _bytes_of(np.asarray(array, order="C"))  # `send_bytes` would cost copies
            while len(left):
                left = left[os.write(self._connection.fileno(), left) :]

    def receive(self) -> dict[str, Any]:
        """Wait for a message and return all its fields. The caller owns the arrays."""
        message, listed = json.loads(self._connection.recv_bytes())
        for group, arrays in listed.items():
            message[group] = {name: self._array(dtype, shape) for name, dtype, shape in arrays}
        return dict(message)

    def _array(self, dtype: str, shape: list[int]) -> NDArray[Any]:
        if np.dtype(dtype).kind not in NUMERIC:
            raise OSError(f"the peer sent an array of type {dtype}")
        array = np.empty(shape, dtype)
        left = _bytes_of(array)
        while len(left):
            if not (count := os.readv(self._connection.fileno(), [left])):
                raise EOFError
            left = left[count:]
        return array

    def close(self) -> None:
        self._connection.close()


def _bytes_of(array: NDArray[Any]) -> memoryview:
    return array.reshape(-1).view(np.uint8).data
