"""Authenticated TCP messages of JSON fields and named arrays. Nothing is unpickled."""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from typing import Any

import numpy as np
import safetensors.numpy

from workflow.types import Array

Arrays = Mapping[str, Array]

CONNECT_S = 60.0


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
        steps = [deliver_challenge, answer_challenge]
        for step in steps if server else reversed(steps):
            step(self._connection, key)

    @classmethod
    def connect(cls, address: tuple[str, int], key: bytes) -> Channel:
        """Open a channel to a server."""
        return cls(socket.create_connection(address, CONNECT_S), key, server=False)

    def send(self, message: Mapping[str, Any], **groups: Arrays) -> None:
        """Send JSON-compatible fields, and further fields that each hold named arrays."""
        names = {group: list(arrays) for group, arrays in groups.items()}
        self._connection.send_bytes(json.dumps([message, names]).encode())
        for arrays in groups.values():
            dense = {name: np.asarray(array, order="C") for name, array in arrays.items()}
            self._connection.send_bytes(safetensors.numpy.save(dense))

    def receive(self) -> dict[str, Any]:
        """Wait for a message and return all its fields."""
        message, groups = json.loads(self._connection.recv_bytes())
        for group, names in groups.items():
            arrays = safetensors.numpy.load(self._connection.recv_bytes())
            message[group] = {name: arrays[name] for name in names}
        return dict(message)

    def close(self) -> None:
        self._connection.close()
