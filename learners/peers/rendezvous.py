"""A key-value store for forming a process group, which also reports when a member leaves.

PyTorch's TCPStore is unauthenticated, looks up its clients in the DNS and retries a dead server
until its timeout. Here rank 0 and every other member dial each other, so that either notices at
once if the other is gone. Rank 0 relays all values, and disconnects everyone when anyone leaves.
"""

from __future__ import annotations

import selectors
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from torch._C._distributed_c10d import Store

from learners.peers.transport import ExchangeTimeout, peer_disconnected
from workflow.averaging.schemes import GroupSpec
from workflow.errors import BillowError, StreamTimeout
from workflow.system import tcp

VALUE_BYTES = 2**20


class Rendezvous(Store):
    """Listens at `endpoint`. Calls `on_end` from a thread once any member has closed or died."""

    def __init__(self, group: GroupSpec, on_end: Callable[[], None]) -> None:
        super().__init__()
        self._group = group
        self._on_end = on_end
        self._listener = tcp.listen(f"{group.addresses[0]}:0")
        self.endpoint = f"{group.addresses[0]}:{self._listener.getsockname()[1]}"
        self.ended = False
        self._values: dict[str, bytes] = {}
        self._changed = threading.Condition()
        self._sending = threading.Lock()  # guards the next three
        self._sent: list[bytes] = []
        self._dialed: list[tcp.Connection] = []
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self.thread = threading.Thread(target=self._serve, name="billow-rendezvous", daemon=True)
        self.thread.start()

    def connect(self, endpoints: Sequence[str]) -> None:
        """Join the members, given their endpoints by rank."""
        for endpoint in endpoints[:1] if self._group.rank else endpoints[1:]:
            wire = self._dial(endpoint)
            with self._sending, tcp.closed_on_error(wire):
                self.raise_if_ended()
                for message in self._sent:
                    wire.send(tcp.MessageKind.SETUP, message, idle=self.raise_if_ended)
                self._dialed.append(wire)
                self._selector.register(wire, selectors.EVENT_READ, wire)

    def _dial(self, endpoint: str) -> tcp.Connection:
        deadline = time.monotonic() + self._group.timeout_s
        while time.monotonic() < deadline:
            self.raise_if_ended()
            try:
                return tcp.connect(endpoint, self._group.secret.hex())
            except StreamTimeout as e:
                if not isinstance(e.__cause__, TimeoutError | None):  # refused or unreachable
                    raise
        raise ExchangeTimeout(f"{endpoint} did not respond for {self._group.timeout_s:g} s")

    def set(self, key: str, value: Any) -> None:
        message = key.encode() + b"\0" + bytes(value)
        self._remember(message)
        self._send(message)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[key]

    def check(self, keys: list[str]) -> bool:
        return all(key in self._values for key in keys)

    def wait(self, keys: list[str], timeout: Any = None) -> None:
        """Wait for the keys. The transport enforces the timeout, by closing the store."""
        with self._changed:
            self._changed.wait_for(lambda: self.ended or self.check(keys))
        self.raise_if_ended()

    def raise_if_ended(self) -> None:
        if self.ended:
            raise peer_disconnected()

    def close(self) -> None:
        with self._changed, suppress(OSError):
            self.ended = True
            self._changed.notify_all()
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread

    def _remember(self, message: bytes) -> None:
        key, _, value = message.partition(b"\0")
        with self._changed:
            self._values[key.decode()] = value
            self._changed.notify_all()

    def _send(self, message: bytes) -> None:
        with self._sending:
            self._sent.append(message)
            for wire in self._dialed:
                wire.send(tcp.MessageKind.SETUP, message, idle=self.raise_if_ended)

    def _serve(self) -> None:
        try:
            with suppress(BillowError):
                while not self.ended:
                    for key, _ in self._selector.select():
                        if key.data is None:
                            self._accept()
                        else:
                            self._receive(key.data)
        finally:
            self.close()
            try:
                self._disconnect()  # first, so that the other members need not wait for `on_end`
            finally:
                self._on_end()

    def _disconnect(self) -> None:
        with self._sending, self._changed, self._selector, self._listener:
            for key in self._selector.get_map().values():
                if key.data is not None:
                    key.data.cut()
                    key.data.close()

    def _accept(self) -> None:
        with suppress(BillowError, OSError):  # not a member
            wire = tcp.accept(self._listener, self._group.secret.hex(), idle=self.raise_if_ended)
            with self._sending:
                self._selector.register(wire, selectors.EVENT_READ, wire)

    def _receive(self, wire: tcp.Connection) -> None:
        _, data = wire.receive(tcp.MessageKind.SETUP, limit=VALUE_BYTES, idle=self.raise_if_ended)
        self._remember(bytes(data))
        if self._group.rank == 0:
            self._send(bytes(data))
