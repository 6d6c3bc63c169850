"""Authenticated JSON datagrams between the agents and the collector.

Unlike a TCP connection, a damaged link then delays no later report.
"""

from __future__ import annotations

import hmac
import select
import socket
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import orjson

INTERVAL_S = 0.5  # between two reports
ORPHANED_S = 45.0  # an agent exits if the collector is silent for this long
TAG_BYTES = 32
MAX_BACKLOG = 10_000  # datagrams read per call


class Channel:
    """A UDP socket on `address` that ignores datagrams not signed with `secret`."""

    def __init__(self, address: str, secret: bytes) -> None:
        self._secret = secret
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**22)
        self._socket.bind((address, 0))
        self.endpoint: tuple[str, int] = self._socket.getsockname()

    def send(self, message: Mapping[str, Any], to: tuple[str, int]) -> None:
        """Send a message, which may be lost."""
        body = zlib.compress(orjson.dumps(message), 1, 12)
        with suppress(OSError):
            self._socket.sendto(self._tag(body) + body, to)

    def receive(
        self, *, wait_s: float | None = 0.0
    ) -> Iterator[tuple[dict[str, Any], tuple[str, int]]]:
        """Yield the messages that have arrived, with their senders; wait `wait_s` for the first."""
        if wait_s != 0:
            arrivals = select.poll()
            arrivals.register(self._socket, select.POLLIN)
            arrivals.poll(None if wait_s is None else 1e3 * wait_s)
        for _ in range(MAX_BACKLOG):
            try:
                data, sender = self._socket.recvfrom(2**16)
            except OSError:
                return
            if hmac.compare_digest(data[:TAG_BYTES], self._tag(data[TAG_BYTES:])):
                yield orjson.loads(zlib.decompress(data[TAG_BYTES:])), sender

    def _tag(self, body: bytes) -> bytes:
        return hmac.digest(self._secret, body, "sha256")

    def close(self) -> None:
        self._socket.close()
