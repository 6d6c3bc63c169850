"""Exchange tensors between the ranks of an inline run, which take turns in one thread."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from learners.peers.transport import ExchangeFailed, Messages, Transport, peer_disconnected
from workflow.averaging.schemes import GroupSpec


class InProcessTransport(Transport):
    """Every rank starts an exchange before any waits for it, so a missing message is a failure."""

    overlaps = False

    def __init__(self, group: GroupSpec) -> None:
        super().__init__(group)
        self.endpoint = self
        if group.on_device:
            self.device = torch.device("cuda", torch.cuda.current_device())
        self.inbox: dict[int, deque[Sequence[Tensor]]] = defaultdict(deque)
        self._peers: dict[int, InProcessTransport] = {}

    def connect(self, endpoints: Sequence[Any]) -> None:
        self._peers = {rank: peer for rank, peer in enumerate(endpoints) if peer is not self}

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        for rank, peer in self._peers.items():
            peer.inbox[self.group.rank].append(send.get(rank, ()))
            self.sent_bytes += sum(tensor.nbytes for tensor in send.get(rank, ()))

        def wait() -> Messages:
            if not all(self.inbox[rank] for rank in self._peers):
                raise peer_disconnected()
            received = {rank: self.inbox[rank].popleft() for rank in self._peers}
            for rank, tensors in received.items():
                if [*map(len, tensors)] != [*map(len, receive.get(rank, ()))]:
                    raise ExchangeFailed("a peer sent tensors of unexpected sizes")
            return received

        return wait

    def close(self) -> None:
        self._peers = {}
