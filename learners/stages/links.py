"""Ordered messages of named tensors between the actors of a pipeline.

Unlike an all-reduce, a receiver knows neither the size of a message nor when it is sent. Over TCP,
a message is a JSON list of names, types and layouts, followed by the raw values.
"""

from __future__ import annotations

import json
import socket
import threading
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from learners.peers.transport import ExchangeTimeout, peer_disconnected
from workflow.averaging.schemes import GroupSpec
from workflow.data.types import Array
from workflow.errors import BillowError
from workflow.monitor.diagnosis import activity
from workflow.system import tcp

HEADER_BYTES = 2**24


def copy_message(message: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return dense leaf tensors on the CPU. They keep their memory order, which affects kernels."""
    return {
        name: t.detach().clone().cpu().requires_grad_(t.requires_grad)
        for name, t in message.items()
    }


class Links:
    """Queues between actors that take turns in one thread."""

    def __init__(self, group: GroupSpec) -> None:
        self.group = group
        self._queues: defaultdict[int, deque[dict[str, Tensor]]] = defaultdict(deque)
        self.endpoint: Any = self._queues

    def connect(self, endpoints: Sequence[Any]) -> None:
        """Connect to the other actors, given all endpoints by rank."""
        self._endpoints = endpoints

    def send(self, peer: int, message: Mapping[str, Tensor]) -> None:
        """Send a copy of the tensors."""
        self._endpoints[peer][self.group.rank].append(copy_message(message))

    def poll(self, peer: int) -> dict[str, Tensor] | None:
        """Return a peer's next message if it has arrived."""
        return self._queues[peer].popleft() if self._queues[peer] else None

    def wait(self, peer: int) -> bool:
        """Wait for a message, or return False if the caller must first let the peer run."""
        return False

    def close(self) -> None:
        """Disconnect, so that no peer keeps waiting."""


class TcpLinks(Links):
    """Authenticated connections. Threads receive up to `capacity` messages per peer in advance."""

    def __init__(self, group: GroupSpec, capacity: int) -> None:
        super().__init__(group)
        self._capacity, self._ended = capacity, False
        self._changed = threading.Condition()
        self._wires: dict[int, tcp.Connection] = {}
        self._threads: list[threading.Thread] = []
        self._listener: socket.socket = tcp.listen(f"{group.addresses[0]}:0")
        self.endpoint = f"{group.addresses[0]}:{self._listener.getsockname()[1]}"

    def connect(self, endpoints: Sequence[Any]) -> None:
        rank, token, idle = self.group.rank, self.group.secret.hex(), self._patience()
        for peer in range(rank):
            self._wires[peer] = tcp.connect(endpoints[peer], token)
            self._wires[peer].send(tcp.MessageKind.JOIN, str(rank).encode(), idle=idle)
        while len(self._wires) < len(endpoints) - 1:
            idle()
            with suppress(BillowError):  # not a member
                wire = tcp.accept(self._listener, token, idle=idle)
                with tcp.closed_on_error(wire):
                    self._wires[int(wire.receive(tcp.MessageKind.JOIN, idle=idle)[1])] = wire
        self._listener.close()
        for peer in self._wires:
            self._threads.append(threading.Thread(target=self._read, args=[peer], daemon=True))
            self._threads[-1].start()

    def _patience(self) -> tcp.Idle:
        return tcp.timeout_after(self.group.timeout_s, self._late())

    def _late(self) -> str:
        return f"no response for {self.group.timeout_s:g} s (reducer.timeout_s)"

    def send(self, peer: int, message: Mapping[str, Tensor]) -> None:
        tensors, wire, idle = copy_message(message), self._wires[peer], self._patience()
        header = [
            (name, str(t.dtype).removeprefix("torch."), t.shape, t.stride(), t.requires_grad)
            for name, t in tensors.items()
        ]
        wire.send(tcp.MessageKind.SETUP, json.dumps(header).encode(), idle=idle)
        wire.send(tcp.MessageKind.OUTPUT, *map(_memory, tensors.values()), idle=idle)

    def _read(self, peer: int) -> None:
        try:
            with suppress(BillowError):
                while not self._ended:
                    message = _receive(self._wires[peer])
                    with self._changed:
                        self._queues[peer].append(message)
                        self._changed.notify_all()
                        while len(self._queues[peer]) >= self._capacity and not self._ended:
                            self._changed.wait()
        finally:
            self._end()

    def poll(self, peer: int) -> dict[str, Tensor] | None:
        with self._changed:
            if self._ended:
                raise peer_disconnected()
            self._changed.notify_all()
            return super().poll(peer)

    def wait(self, peer: int) -> bool:
        activity.wait_for(self.group.members[peer] if self.group.members else None)
        with self._changed:
            queue = self._queues[peer]
            arrived = self._changed.wait_for(lambda: self._ended or queue, self.group.timeout_s)
        activity.wait_for(None)
        if not arrived:
            raise ExchangeTimeout(self._late())
        return True

    def _end(self) -> None:
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def close(self) -> None:
        self._end()
        self._listener.close()
        for wire in self._wires.values():
            wire.cut()
        for thread in self._threads:
            thread.join()
        for wire in self._wires.values():
            wire.close()


def _receive(wire: tcp.Connection) -> dict[str, Tensor]:
    _, header = wire.receive(tcp.MessageKind.SETUP, limit=HEADER_BYTES)
    wire.head(tcp.MessageKind.OUTPUT)
    message = {}
    for name, dtype, shape, stride, requires_grad in json.loads(header):
        tensor = torch.empty_strided(shape, stride, dtype=getattr(torch, dtype))
        wire.fill(_memory(tensor))
        message[name] = tensor.requires_grad_(requires_grad)
    return message


def _memory(tensor: Tensor) -> Array:
    return tensor.detach().as_strided([tensor.numel()], [1]).view(torch.uint8).numpy()
