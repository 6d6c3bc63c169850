"""Exchange tensors over several network interfaces, and continue when some of them fail.

Each learner dials the i-th address of every peer from its own i-th address, and keeps redialing a
link that is down. A peer counts as gone if no link reaches it and its host refuses the connection,
or after UNREACHABLE_S. All transfers run in one asyncio thread.
"""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack, suppress
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch

from learners.peers.links.link_socket import LinkSocket
from learners.peers.links.striping import CHUNK_BYTES, Chunk, Link, Receiver, Sender
from learners.peers.transport import (
    ExchangeFailed,
    ExchangeTimeout,
    Messages,
    Transport,
    fault_kind,
    peer_disconnected,
)
from workflow.averaging.schemes import GroupSpec
from workflow.system import tcp

FIRST_RETRY_S = 0.005
LAST_RETRY_S = 0.5
UNREACHABLE_S = 10.0


@dataclass
class _Peer:
    rank: int
    sender: Sender = field(default_factory=Sender)
    receiver: Receiver = field(default_factory=Receiver)
    failed_at_s: dict[int, float] = field(default_factory=dict)  # by link, while it is down


class MultiLinkTransport(Transport):
    """Spreads chunks over the links by measured bandwidth. Reports link/down and link/up events."""

    def __init__(self, group: GroupSpec) -> None:
        super().__init__(group)
        with ExitStack() as stack:
            self._listeners = [stack.enter_context(tcp.listen(f"{a}:0")) for a in group.addresses]
            self._loop = asyncio.SelectorEventLoop()
            stack.pop_all()
        self.endpoint = [listener.getsockname()[:2] for listener in self._listeners]
        self._peers = {rank: _Peer(rank) for rank in range(group.size) if rank != group.rank}
        self._events: deque[tuple[str, dict[str, Any]]] = deque()
        self._changed = threading.Condition()
        self._failure: ExchangeFailed | None = None
        self._requests: asyncio.Queue[Callable[[], None]] = asyncio.Queue()
        self._tasks = asyncio.TaskGroup()
        self._accepted: set[socket.socket] = set()
        threading.Thread(target=self._run, name="billow-links", daemon=True).start()

    def connect(self, endpoints: Sequence[Any]) -> None:
        def dial() -> None:
            for rank, peer in self._peers.items():
                for index in range(len(self._listeners)):
                    self._tasks.create_task(self._maintain(peer, index, *endpoints[rank][index]))

        self._request(dial)
        self._wait(lambda: all(peer.sender.links for peer in self._peers.values()))

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        outgoing = _chunks(send)
        incoming = _chunks(receive)
        remaining = Counter(rank for rank, _ in (*incoming, *outgoing))
        self.sent_bytes += sum(len(data) for _, data in outgoing)

        def done(rank: int) -> None:
            remaining[rank] -= 1
            if not remaining[rank]:
                self._notify()

        def post() -> None:
            for rank, data in incoming:
                self._peers[rank].receiver.post(data, partial(done, rank))
            for rank, data in outgoing:
                self._peers[rank].sender.post(data, partial(done, rank))
            for rank in {rank for rank, _ in outgoing}:
                self._peers[rank].sender.dispatch(time.monotonic())

        def finished() -> bool:
            peer = next((rank for rank, n in remaining.items() if n), None)
            self.waiting_for(peer)
            return peer is None

        def wait() -> Messages:
            try:
                self._wait(finished)
            finally:
                self.waiting_for(None)
            return receive

        self._request(post)
        return wait

    def events(self) -> list[tuple[str, dict[str, Any]]]:
        return [self._events.popleft() for _ in range(len(self._events))]

    def close(self) -> None:
        def stop() -> None:
            raise ExchangeFailed("the transport is closed")

        with suppress(ExchangeFailed):
            self._request(stop)

    def _request(self, function: Callable[[], None]) -> None:
        with self._changed:
            if self._failure:
                raise copy(self._failure)
            self._loop.call_soon_threadsafe(self._requests.put_nowait, function)

    def _wait(self, finished: Callable[[], bool]) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: finished() or self._failure, self.timeout_s):
                raise ExchangeTimeout(f"no response for {self.timeout_s:g} s")
            if self._failure and not finished():
                raise copy(self._failure)

    # The remaining methods run in the thread. An error in any task ends all of them.

    def _notify(self, failure: ExchangeFailed | None = None) -> None:
        with self._changed:
            self._failure = self._failure or failure
            self._changed.notify_all()

    def _run(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
        except ExceptionGroup as errors:
            first = errors.exceptions[0]
            failure = ExchangeFailed(str(first) or repr(errors))
            failure.kind = fault_kind(first)
            self._notify(failure)
        finally:
            for sock in (*self._listeners, *self._accepted):
                sock.close()
            self._loop.close()

    async def _serve(self) -> None:
        async with self._tasks:
            for listener in self._listeners:
                self._tasks.create_task(self._accept(listener))
            while True:
                (await self._requests.get())()

    async def _accept(self, listener: socket.socket) -> None:
        # The loop's sock_accept loses a connection if it is cancelled at the wrong moment.
        readable = asyncio.Event()
        self._loop.add_reader(listener, readable.set)
        while await readable.wait():
            readable.clear()
            with suppress(BlockingIOError, ConnectionError):
                sock, _ = listener.accept()
                self._accepted.add(sock)
                self._tasks.create_task(self._receive(sock))

    async def _receive(self, sock: socket.socket) -> None:
        with sock, suppress(OSError):  # a member will dial again
            wire = LinkSocket(sock, self.group)
            async with asyncio.timeout(tcp.HANDSHAKE_S):
                receiver = self._peers[await wire.identify()].receiver
            while True:
                receiver.deliver(*await wire.receive())
        self._accepted.remove(sock)

    async def _maintain(self, peer: _Peer, index: int, host: str, port: int) -> None:
        """Send to a peer over one link, and reconnect whenever it fails."""
        address = self.group.addresses[index]
        fields = {"peer": peer.rank, "address": address, "peer_address": host}
        retry_s = FIRST_RETRY_S
        down = False
        resent = 0
        while True:
            queue: asyncio.Queue[Chunk] = asyncio.Queue()
            link = Link(queue.put_nowait)
            try:
                with socket.socket(self._listeners[index].family) as sock:
                    wire = LinkSocket(sock, self.group)
                    await wire.dial(address, (host, port))
                    peer.failed_at_s.pop(index, None)  # its host responds
                    await wire.introduce(peer.rank)
                    if down:
                        self._events.append(("link/up", fields.copy()))
                    retry_s = FIRST_RETRY_S
                    down = False
                    resent = 0
                    await self._send(peer.sender, link, wire, queue)
            except OSError as e:
                peer.failed_at_s.setdefault(index, time.monotonic())
                self._raise_if_gone(peer, e)
                resent += link.unacknowledged_bytes
                # A reset usually means that the peer has left, which the next attempt will show.
                if not down and (retry_s == LAST_RETRY_S or not isinstance(e, ConnectionError)):
                    down = True
                    self._events.append(("link/down", fields | {"resent_bytes": resent}))
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, LAST_RETRY_S)

    def _raise_if_gone(self, peer: _Peer, error: OSError) -> None:
        if len(peer.failed_at_s) < len(self._listeners):
            return
        if isinstance(error, ConnectionRefusedError):
            raise peer_disconnected(error)
        if time.monotonic() - max(peer.failed_at_s.values()) > UNREACHABLE_S:
            raise ExchangeFailed(f"all links to a peer are down: {error}")

    async def _send(
        self, sender: Sender, link: Link, wire: LinkSocket, queue: asyncio.Queue[Chunk]
    ) -> None:
        async def write() -> None:
            while True:
                await wire.send(await queue.get())

        async def read() -> None:
            while True:
                sender.dispatch(time.monotonic())
                await wire.acknowledgement()
                sender.acknowledge(link, time.monotonic())

        sender.links.append(link)
        self._notify()
        try:
            await _until_error(write(), read())
        finally:
            sender.remove(link)
            sender.dispatch(time.monotonic())


async def _until_error(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run endless coroutines and raise the first error.

    A plain gather or a nested TaskGroup can swallow a cancellation that coincides with an error.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        # Only one call gets a socket's error. The other just finds the connection closed.
        min(done, key=lambda task: isinstance(task.exception(), ConnectionError)).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _chunks(messages: Messages) -> list[tuple[int, memoryview]]:
    """Split messages into (rank, bytes) pairs that share the tensors' memory."""
    return [
        (rank, data[first : first + CHUNK_BYTES])
        for rank, tensors in messages.items()
        for data in (t.view(torch.uint8).numpy().data for t in tensors if t.numel())
        for first in range(0, len(data), CHUNK_BYTES)
    ]
