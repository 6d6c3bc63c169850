"""Exchange tensors between learners on one host without copying them.

Each learner sends from an anonymous memory file that its peers map. Only offsets travel, over Unix
sockets, whose closing reveals a dead peer at once. Nothing is left behind after a kill.
"""

from __future__ import annotations

import hmac
import mmap
import os
import socket
import struct
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from learners.peers.transport import ExchangeFailed, ExchangeTimeout, Messages, Transport
from workflow.averaging.schemes import GroupSpec

RANK = struct.Struct("I")
ALIGN = 16  # values per cache line


class SharedMemoryTransport(Transport):
    """Sends only slices of buffers from `allocate`, which total at most `capacity` values.

    Every exchange involves all members, so finishing one shows that the peers are done with the
    views of the previous one.
    """

    overlaps = False

    def __init__(self, group: GroupSpec, capacity: int) -> None:
        super().__init__(group)
        self._file = os.memfd_create("billow-gradients")
        os.ftruncate(self._file, 4 * capacity)  # pages are allocated on first use
        self._own = torch.frombuffer(mmap.mmap(self._file, 0), dtype=torch.float32)
        self._allocated = 0
        self._sockets: dict[int, socket.socket] = {}
        self._mapped: dict[int, Tensor] = {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind("")  # an unused abstract address
        self._listener.listen(group.size)
        self.endpoint = self._listener.getsockname()

    def allocate(self, size: int) -> Tensor:
        first = self._allocated
        self._allocated += size + -size % ALIGN
        return self._own.narrow(0, first, size)

    def connect(self, endpoints: Sequence[Any]) -> None:
        group = self.group
        with self._errors():
            for peer in range(group.rank):
                link = self._sockets[peer] = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                link.settimeout(self.timeout_s)
                link.connect(endpoints[peer])
                link.send(RANK.pack(group.rank) + group.secret)
            self._listener.settimeout(self.timeout_s)
            while len(self._sockets) < group.size - 1:
                self._accept()
            self._listener.close()
            with open(f"/proc/self/fd/{self._file}", "rb") as read_only:
                for link in self._sockets.values():
                    socket.send_fds(link, [b"m"], [read_only.fileno()])
            for peer, link in self._sockets.items():
                self._mapped[peer] = _map(link)

    def _accept(self) -> None:
        with self._listener.accept()[0] as link:
            link.settimeout(self.timeout_s)
            hello = link.recv(RANK.size + len(self.group.secret))
            if hmac.compare_digest(hello[RANK.size :], self.group.secret):
                self._sockets[RANK.unpack_from(hello)[0]] = link.dup()

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        with self._errors():
            for peer, link in self._sockets.items():
                tensors = send.get(peer, ())
                offsets = [t.storage_offset() for t in tensors]
                link.send(struct.pack(f"=x{len(offsets)}Q", *offsets))
                self.sent_bytes += sum(t.nbytes for t in tensors)
        return lambda: {peer: self._views(peer, receive.get(peer, ())) for peer in self._sockets}

    def _views(self, peer: int, like: Sequence[Tensor]) -> list[Tensor]:
        link, length = self._sockets[peer], 1 + 8 * len(like)
        if link.gettimeout() != self.timeout_s:
            link.settimeout(self.timeout_s)
        with self._errors():
            message = link.recv(length + 1)
        if len(message) != length:
            raise ExchangeFailed("a peer disconnected")
        memory, views = self._mapped[peer], []
        for first, tensor in zip(struct.unpack(f"=x{len(like)}Q", message), like, strict=True):
            if first + tensor.numel() > memory.numel():
                raise ExchangeFailed("a peer sent an invalid offset")
            views.append(memory[first : first + tensor.numel()])
        return views

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            raise ExchangeTimeout(f"no response for {self.timeout_s:g} s") from None
        except OSError as e:
            raise ExchangeFailed(f"a peer disconnected: {e}") from None

    def close(self) -> None:
        for link in (self._listener, *self._sockets.values()):
            link.close()
        if self._file >= 0:
            os.close(self._file)
        self._file, self._mapped = -1, {}


def _map(link: socket.socket) -> Tensor:
    """Map the memory file that a peer passes over its socket."""
    _, files, _, _ = socket.recv_fds(link, 1, 1)
    if not files:
        raise ExchangeFailed("a peer disconnected")
    with open(files[0], "rb") as file, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given buffer is not writable")
        memory = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
        return torch.frombuffer(memory, dtype=torch.float32)
