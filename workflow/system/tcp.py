"""TCP messages between the processes of a run: a header (kind, length), then raw bytes.

Both sides prove that they know the run's token without transmitting it, by the challenges of
`multiprocessing.connection`. A listener may instead send REFUSED with a reason.

Received data is never unpickled or executed. Traffic is not encrypted, so use a tunnel on untrusted
networks.

Blocking calls invoke their `idle` callback every CHECK_S seconds; it may raise to cancel the wait.
A peer that exits is detected immediately, because its operating system closes the connection. TCP
keepalive detects a failed machine or link after SILENT_S seconds, provided no data is in flight. A
suspended or slow peer is not treated as failed.
"""

from __future__ import annotations

import contextlib
import enum
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import AuthenticationError
from multiprocessing.connection import answer_challenge, deliver_challenge
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workflow.errors import ConfigError, DataError, StreamBroken, StreamTimeout

HEADER = struct.Struct("<BxxxxxxxQ")  # kind, bytes that follow
TEXT = 1 << 16  # maximum size of a text message in bytes
CHECK_S = 0.1
HANDSHAKE_S = 5.0
SILENT_S = 4

Idle = Callable[[], None]


class MessageKind(enum.IntEnum):
    """The message type in a header."""

    HANDSHAKE = 3
    REFUSED = 4
    JOIN = 5  # from here on between the hosts of a simulation: see producers/parallel/hosts.py
    SETUP = 6
    OUTPUTS = 7
    LINK = 8
    MOVERS = 9
    FIELD = 10
    OUTPUT = 11
    BYE = 12
    FAILED = 13
    CUT_OFF = 14  # like FAILED, if the sender has only lost its connection to another host


def wait_forever() -> None:
    """Do nothing: the `idle` callback for a wait without a timeout."""


def timeout_after(seconds: float, late: str) -> Idle:
    """Return an `idle` callback that raises `StreamTimeout(late)` after `seconds`."""
    end = time.monotonic() + seconds

    def check() -> None:
        if time.monotonic() > end:
            raise StreamTimeout(late)

    return check


class Connection:
    """A connection to a named peer.

    Methods raise StreamBroken if the connection fails and DataError on an invalid message.
    """

    def __init__(self, sock: socket.socket, peer: str) -> None:
        self.peer = peer
        self._sock = sock
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, SILENT_S - 2)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 2)

    def fileno(self) -> int:
        return self._sock.fileno()

    @property
    def here(self) -> str:
        """The address of this end."""
        return str(self._sock.getsockname()[0])

    @property
    def there(self) -> str:
        """The address of the other end."""
        return str(self._sock.getpeername()[0])

    def close(self) -> None:
        """Close this process's handle to the connection."""
        self._sock.close()

    def cut(self) -> None:
        """End the connection for all processes that share it."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def readable(self, seconds: float = 0.0) -> bool:
        """Return whether data or end-of-file arrives within `seconds`."""
        return self._ready(select.POLLIN, seconds)

    def send(
        self, kind: MessageKind, *parts: bytes | NDArray[Any], idle: Idle = wait_forever
    ) -> None:
        """Send one message: all bytes, then all arrays, which must be contiguous."""
        length = sum(len(p) if isinstance(p, bytes) else p.nbytes for p in parts)
        words = [p for p in parts if isinstance(p, bytes)]
        arrays = [_octets(p) for p in parts if not isinstance(p, bytes)]
        for view in (memoryview(b"".join([HEADER.pack(kind, length), *words])), *arrays):
            while len(view):
                sent = self.send_some(view)
                view = view[sent:]
                if not sent and not self._ready(select.POLLOUT, CHECK_S):
                    idle()

    def receive(
        self, *kinds: MessageKind, limit: int = TEXT, idle: Idle = wait_forever
    ) -> tuple[MessageKind, bytearray]:
        """Receive one message of one of these kinds, of `limit` bytes at most."""
        kind, length = self.head(*kinds, idle=idle)
        self._limit(length, limit)
        payload = bytearray(length)
        self._fill(memoryview(payload), idle)
        return kind, payload

    def head(self, *kinds: MessageKind, idle: Idle = wait_forever) -> tuple[MessageKind, int]:
        """Receive a header of one of `kinds`, and return its kind and payload size in bytes."""
        head = bytearray(HEADER.size)
        self._fill(memoryview(head), idle)
        return self._parsed(head, *kinds)

    def fill(self, array: NDArray[Any], idle: Idle = wait_forever) -> None:
        """Receive the next bytes of a message into a contiguous array."""
        self._fill(_octets(array), idle)

    def _fill(self, view: memoryview, idle: Idle) -> None:
        while len(view):
            got = self.receive_some(view)
            view = view[got:]
            if not got and not self._ready(select.POLLIN, CHECK_S):
                idle()

    def send_some(self, view: memoryview) -> int:
        """Send without blocking and return the number of bytes sent."""
        try:
            return self._sock.send(view)
        except BlockingIOError:
            return 0
        except OSError as e:
            raise StreamBroken(f"the connection to {self.peer} broke: {e.strerror or e}") from e

    def receive_some(self, view: memoryview) -> int:
        """Receive into `view` without blocking and return the number of bytes received."""
        try:
            got = self._sock.recv_into(view)
        except BlockingIOError:
            return 0
        except OSError as e:
            raise StreamBroken(f"the connection to {self.peer} broke: {e.strerror or e}") from e
        if got == 0:
            raise StreamBroken(f"the connection to {self.peer} was closed")
        return got

    def _ready(self, event: int, seconds: float) -> bool:
        poll = select.poll()
        poll.register(self._sock, event)
        return bool(poll.poll(1000 * seconds))

    def _parsed(self, head: bytearray, *kinds: MessageKind) -> tuple[MessageKind, int]:
        number, length = HEADER.unpack(head)
        if number not in kinds:
            got = (
                MessageKind(number).name
                if number in list(MessageKind)
                else f"unknown kind {number}"
            )
            wanted = " or ".join(kind.name for kind in kinds)
            raise DataError(
                f"{self.peer}: expected message {wanted} but received {got}. Check that both sides "
                "run the same Billow version."
            )
        return MessageKind(number), length

    def _limit(self, length: int, limit: int) -> None:
        if length > limit:
            raise DataError(
                f"{self.peer}: a message of {length} bytes exceeds the limit of {limit}. Check "
                "that both sides run the same Billow version."
            )


def _octets(array: NDArray[Any]) -> memoryview:
    assert array.flags.c_contiguous, "the array must be contiguous, or reshape would copy it"
    return memoryview(array.reshape(-1).view(np.uint8))


def exchange(
    wires: Sequence[Connection],
    kind: MessageKind,
    payloads: Sequence[bytes],
    *,
    limits: Sequence[int],
    idle: Idle = wait_forever,
) -> list[bytearray]:
    """Send and receive one message on every connection concurrently.

    Interleaving prevents a deadlock when messages exceed the socket buffers.
    """
    leaving = [
        memoryview(HEADER.pack(kind, len(p)) + p) for p in payloads
    ]  # a single buffer, so that a small message takes one packet
    coming = [
        _IncomingMessage(wire, kind, limit) for wire, limit in zip(wires, limits, strict=True)
    ]
    while True:
        moved = 0
        for n, wire in enumerate(wires):
            if len(leaving[n]):
                sent = wire.send_some(leaving[n])
                leaving[n] = leaving[n][sent:]
                moved += sent
            moved += coming[n].take()
        poll, waiting = select.poll(), False
        for n, wire in enumerate(wires):
            wanted = select.POLLOUT * (len(leaving[n]) > 0) | select.POLLIN * (not coming[n].whole)
            if wanted:
                poll.register(wire, wanted)
                waiting = True
        if not waiting:
            return [message.payload for message in coming]
        if not moved and not poll.poll(1000 * CHECK_S):
            idle()


class _IncomingMessage:
    """A message that is received incrementally."""

    def __init__(self, wire: Connection, kind: MessageKind, limit: int) -> None:
        self._wire, self._kind, self._limit = wire, kind, limit
        self._head = bytearray(HEADER.size)
        self._rest = memoryview(self._head)
        self._headed = False
        self.payload = bytearray()

    @property
    def whole(self) -> bool:
        return self._headed and not len(self._rest)

    def take(self) -> int:
        """Read the available data and return the number of bytes read."""
        taken = 0
        while not self.whole:
            got = self._wire.receive_some(self._rest)
            if not got:
                break
            taken += got
            self._rest = self._rest[got:]
            if not self._headed and not len(self._rest):
                self._headed = True
                _, length = self._wire._parsed(self._head, self._kind)
                self._wire._limit(length, self._limit)
                self.payload = bytearray(length)
                self._rest = memoryview(self.payload)
        return taken


# ---------------------------------------------------------------- authentication


def listen(address: str) -> socket.socket:
    """Return a socket listening at HOST:PORT. Port 0 selects a free port."""
    host, port = parse_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except OSError as e:
        raise ConfigError(
            f"cannot listen at {address}: {e.strerror or e}. Use a local address and a free port; "
            "port 0 selects one automatically."
        ) from e
    listener.setblocking(False)
    return listener


def parse_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT into host and port, or raise ConfigError."""
    host, colon, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not host or not port.isdecimal() or int(port) > 65535:
        raise ConfigError(f"The address must be HOST:PORT, such as node7:7001, not '{address}'.")
    return host, int(port)


def accept(listener: socket.socket, token: str, *, idle: Idle) -> Connection:
    """Accept and authenticate the next connection. Raise ConfigError if its token is wrong."""
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    while not poll.poll(1000 * CHECK_S):
        idle()
    sock, place = listener.accept()
    wire = Connection(sock, f"{place[0]}:{place[1]}")
    try:
        with closed_on_error(wire):
            authenticate(_Handshake(wire), token.encode(), server=True)
    except AuthenticationError as e:
        raise ConfigError(f"{wire.peer} was refused: its token is wrong") from e
    return wire


@contextlib.contextmanager
def closed_on_error(wire: Connection) -> Iterator[None]:
    """Close the connection if the body raises, and re-raise."""
    try:
        yield
    except BaseException:
        wire.close()
        raise


def connect(address: str, token: str) -> Connection:
    """Connect to the listener at HOST:PORT and authenticate both sides.

    Raises:
        ConfigError: The address is invalid, the listener refuses, or the tokens differ.
        StreamError: The connection fails or times out.
        DataError: The listener uses a different protocol.
    """
    host, port = parse_address(address)
    try:
        sock = socket.create_connection((host, port), timeout=HANDSHAKE_S)
    except OSError as e:
        raise StreamTimeout(f"cannot connect to {address}: {e.strerror or e}") from e
    wire = Connection(sock, address)
    try:
        with closed_on_error(wire):
            authenticate(_Handshake(wire), token.encode(), server=False)
    except AuthenticationError as e:
        raise ConfigError(
            f"{address}: the token is wrong. Use the one that the producer printed, and check the "
            "address."
        ) from e
    return wire


def authenticate(connection: Any, key: bytes, *, server: bool) -> None:
    """Have both ends prove that they know `key`, or raise AuthenticationError.

    `connection` needs the methods `send_bytes` and `recv_bytes`. Each role has a key of its own, so
    that a false server cannot have one client answer the challenge of another.
    """
    client_key, server_key = key + b"client", key + b"server"
    if server:
        deliver_challenge(connection, client_key)
        answer_challenge(connection, server_key)
    else:
        answer_challenge(connection, client_key)
        deliver_challenge(connection, server_key)


class _Handshake:
    """Carries the messages of `authenticate` over a connection, for HANDSHAKE_S in total."""

    def __init__(self, wire: Connection) -> None:
        self._wire = wire
        self._idle = timeout_after(HANDSHAKE_S, f"{wire.peer} did not finish the handshake in time")

    def send_bytes(self, data: bytes) -> None:
        self._wire.send(MessageKind.HANDSHAKE, data, idle=self._idle)

    def recv_bytes(self, limit: int) -> bytes:
        kinds = MessageKind.HANDSHAKE, MessageKind.REFUSED
        kind, payload = self._wire.receive(*kinds, limit=limit, idle=self._idle)
        if kind is MessageKind.REFUSED:
            raise ConfigError(f"{self._wire.peer} refused: {decode_text(payload)}")
        return bytes(payload)


def refuse(wire: Connection, why: str) -> None:
    """Send the reason for a refusal and close the connection."""
    with contextlib.suppress(StreamBroken, StreamTimeout):
        wire.send(MessageKind.REFUSED, why.encode(), idle=timeout_after(HANDSHAKE_S, "refused"))
    wire.close()


def decode_text(payload: bytes | bytearray) -> str:
    """Decode a payload as a single line of text."""
    return " ".join(bytes(payload).decode(errors="replace").split())
