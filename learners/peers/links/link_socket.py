"""The wire protocol of one link, on asyncio.

    caller     its rank and a random challenge
    listener   a random challenge, and its HMAC of both challenges and ranks
    caller     its own HMAC of the same
    caller     chunks: number, length, raw bytes      listener   one byte for each complete chunk

Methods raise OSError if the connection fails. Traffic is not encrypted.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import socket
import struct

from learners.peers.links.striping import CHUNK_BYTES, Chunk
from learners.peers.transport import ExchangeFailed
from workflow.averaging.schemes import GroupSpec

SILENT_S = 2  # after which the kernel gives up a connection
RANK = struct.Struct("<I")
HEADER = struct.Struct("<QI")
TOKEN_BYTES = 32  # of a challenge or an HMAC


class LinkSocket:
    """One end of a TCP connection that carries chunks from the caller to the listener."""

    def __init__(self, sock: socket.socket, group: GroupSpec) -> None:
        self._socket = sock
        self._group = group
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray())
        sock.setblocking(False)
        # The peer's kernel answers these probes even while its process is busy.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_NODELAY, socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            sock.setsockopt(socket.IPPROTO_TCP, option, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * SILENT_S)

    async def dial(self, address: str, endpoint: tuple[str, int]) -> None:
        """Connect from a local address."""
        self._socket.bind((address, 0))
        await self._loop.sock_connect(self._socket, endpoint)

    async def introduce(self, peer: int) -> None:
        """Authenticate as the caller."""
        hello = RANK.pack(self._group.rank) + secrets.token_bytes(TOKEN_BYTES)
        await self._write(hello)
        context = hello + RANK.pack(peer) + await self._read(TOKEN_BYTES)
        await self._verify(b"listener" + context)
        await self._write(self._sign(b"caller" + context))

    async def identify(self) -> int:
        """Authenticate as the listener, and return the caller's rank."""
        hello = bytes(await self._read(RANK.size + TOKEN_BYTES))
        challenge = secrets.token_bytes(TOKEN_BYTES)
        context = hello + RANK.pack(self._group.rank) + challenge
        await self._write(challenge + self._sign(b"listener" + context))
        await self._verify(b"caller" + context)
        return int(RANK.unpack_from(hello)[0])

    async def send(self, chunk: Chunk) -> None:
        await self._write(HEADER.pack(chunk.number, len(chunk.data)) + chunk.data)

    async def receive(self) -> tuple[int, memoryview]:
        """Return the next chunk's number and data, which is valid until the next call."""
        await asyncio.sleep(0)  # a link that always has data must not starve the others
        number, length = HEADER.unpack(await self._read(HEADER.size))
        if length > CHUNK_BYTES:
            raise ExchangeFailed("a peer sent an oversized chunk")
        data = await self._read(length)
        await self._write(b"a")
        return number, data

    async def acknowledgement(self) -> None:
        await self._read(1)

    def _sign(self, message: bytes) -> bytes:
        return hmac.digest(self._group.secret, message, "sha256")

    async def _verify(self, message: bytes) -> None:
        if not hmac.compare_digest(await self._read(TOKEN_BYTES), self._sign(message)):
            raise ConnectionRefusedError("the other end is not a member of this group")

    async def _write(self, data: bytes) -> None:
        await self._loop.sock_sendall(self._socket, data)

    async def _read(self, length: int) -> memoryview:
        if len(self._buffer) < length:
            self._buffer = memoryview(bytearray(length))
        rest = self._buffer[:length]
        while rest:
            count = await self._loop.sock_recv_into(self._socket, rest)
            if not count:
                raise ConnectionResetError("the connection was closed")
            rest = rest[count:]
        return self._buffer[:length]
