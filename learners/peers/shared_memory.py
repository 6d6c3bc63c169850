"""Exchange tensors between learners on one host without copying them.

Each learner sends from an anonymous memory file that its peers map. Only offsets travel, over Unix
sockets, whose closing reveals a dead peer at once. Nothing is left behind after a kill.
"""

from __future__ import annotations

import hmac
import mmap
import os
import select
import socket
import struct
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor

from learners.peers.transport import (
    ExchangeFailed,
    ExchangeTimeout,
    Messages,
    Transport,
    peer_disconnected,
)
from workflow.averaging.schemes import GroupSpec
from workflow.system.memory_files import create_memory_file

RANK = struct.Struct("I")
SLICE = struct.Struct("QQ")  # first value, count
CREDENTIALS = struct.Struct("iII")  # process, user, group
ALIGN = 16  # values per cache line
PADDING = 2**16  # values reserved for alignment


class SharedMemoryTransport(Transport):
    """Sends only slices of buffers from `allocate`, which total at most `capacity` values.

    Every exchange involves all members, so finishing one shows that the peers are done with the
    views of the previous one.
    """

    overlaps = False

    def __init__(self, group: GroupSpec, capacity: int) -> None:
        super().__init__(group)
        self._file = create_memory_file("billow-gradients")
        os.ftruncate(self._file, 4 * (capacity + PADDING))  # pages are allocated on first use
        self._memory = mmap.mmap(self._file, 0)
        self._own = torch.frombuffer(self._memory, dtype=torch.float32)
        self._allocated = 0
        # Everyone dials everyone, which also reveals a peer that dies before it connects.
        self._outgoing: dict[int, socket.socket] = {}
        self._incoming: dict[int, socket.socket] = {}
        self._poll = select.poll()
        self._mapped: dict[int, Tensor] = {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind("")  # an unused abstract address
        self._listener.listen(socket.SOMAXCONN)
        self.endpoint = self._listener.getsockname()

    def allocate(self, size: int) -> Tensor:
        first = self._allocated
        self._allocated += size + -size % ALIGN
        return self._own.narrow(0, first, size)

    def discard(self, buffer: Tensor) -> None:
        first = buffer.data_ptr() - self._own.data_ptr()
        page = mmap.PAGESIZE
        first, last = first + -first % page, (first + buffer.nbytes) // page * page
        if first < last:
            with suppress(OSError):  # some sandboxes do not support it
                self._memory.madvise(mmap.MADV_REMOVE, first, last - first)

    def connect(self, endpoints: Sequence[Any]) -> None:
        group = self.group
        with self._errors(), self._listener, open(f"/proc/self/fd/{self._file}", "rb") as read_only:
            for peer in sorted(set(range(group.size)) - {group.rank}):
                link = self._outgoing[peer] = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                link.settimeout(self.timeout_s)
                link.connect(endpoints[peer])
                if not _same_user(link):  # someone else has taken the address of a dead peer
                    raise peer_disconnected()
                link.send(RANK.pack(group.rank) + group.secret)
                socket.send_fds(link, [b"m"], [read_only.fileno()])
                self._poll.register(link, select.POLLHUP)
            while len(self._incoming) < group.size - 1:
                self._accept()

    def _accept(self) -> None:
        with self._readable(self._listener).accept()[0] as link:
            if not _same_user(link):
                return
            hello = self._readable(link).recv(RANK.size + len(self.group.secret))
            if hmac.compare_digest(hello[RANK.size :], self.group.secret):
                (peer,) = RANK.unpack_from(hello)
                self._mapped[peer] = _map(self._readable(link))
                self._incoming[peer] = link.dup()

    def _readable(self, link: socket.socket) -> socket.socket:
        """Return a socket once it can be read, or fail as soon as any peer disconnects."""
        self._poll.register(link, select.POLLIN)
        ready = dict(self._poll.poll(1000 * self.timeout_s))
        self._poll.unregister(link)
        if link.fileno() not in ready:
            raise peer_disconnected() if ready else TimeoutError()
        return link

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        with self._errors():
            for peer, link in self._outgoing.items():
                tensors = send.get(peer, ())
                link.send(b"".join([b"s", *map(self._slice, tensors)]))
                self.sent_bytes += sum(t.nbytes for t in tensors)

        def wait() -> Messages:
            with self._errors():
                return {peer: self._views(peer, receive.get(peer, ())) for peer in self._outgoing}

        return wait

    def _slice(self, tensor: Tensor) -> bytes:
        count = tensor.numel()
        if not count:
            return SLICE.pack(0, 0)
        first = (tensor.data_ptr() - self._own.data_ptr()) // 4
        if not 0 <= first < self._allocated or tensor.dtype != torch.float32:
            raise ValueError("Shared memory can send only float32 buffers from allocate().")
        return SLICE.pack(first, count)

    def _views(self, peer: int, like: Sequence[Tensor]) -> list[Tensor]:
        length = 1 + SLICE.size * len(like)
        self.waiting_for(peer)
        message = self._file >= 0 and self._readable(self._incoming[peer]).recv(length + 1)
        if not message:
            raise peer_disconnected()
        if len(message) != length:
            raise ExchangeFailed("a peer sent an unexpected number of tensors")
        memory = self._mapped[peer]
        views = []
        for (first, count), tensor in zip(SLICE.iter_unpack(message[1:]), like, strict=True):
            if count != tensor.numel() or first + count > memory.numel():
                raise ExchangeFailed("a peer sent a tensor of an unexpected size")
            views.append(memory[first : first + count])
        return views

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            raise ExchangeTimeout(f"no response for {self.timeout_s:g} s") from None
        except OSError as e:
            raise peer_disconnected(e) from None
        finally:
            self.waiting_for(None)

    def close(self) -> None:
        for link in (self._listener, *self._incoming.values(), *self._outgoing.values()):
            link.close()
        if self._file >= 0:
            os.close(self._file)
        self._file = -1
        self._mapped = {}


def _same_user(link: socket.socket) -> bool:
    credentials = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
    return bool(CREDENTIALS.unpack(credentials)[1] == os.geteuid())


def _map(link: socket.socket) -> Tensor:
    """Map the memory file that a peer passes over its socket."""
    _, files, _, _ = socket.recv_fds(link, 1, 1)
    if not files:
        raise peer_disconnected()
    with open(files[0], "rb") as file, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given buffer is not writable")
        memory = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
        return torch.frombuffer(memory, dtype=torch.float32)
