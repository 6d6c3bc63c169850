"""Detect messages that were damaged between two ranks, where no digests are compared anyway."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import google_crc32c
import torch
from torch import Tensor

from learners.peers.transport import ExchangeFailed, Messages, Transport


class CheckedTransport(Transport):
    """Appends a CRC-32C to each message of another transport, which must use host memory."""

    def __init__(self, inner: Transport) -> None:
        super().__init__(inner.group)
        self._inner = inner
        self.overlaps = inner.overlaps

    def connect(self, endpoints: Sequence[Any]) -> None:
        self._inner.connect(endpoints)

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        if not self.overlaps:  # peers get views, which a second round of aggregation overwrites
            copies = {id(tensor): tensor for tensors in send.values() for tensor in tensors}
            copies = {key: tensor.clone() for key, tensor in copies.items()}
            send = {peer: [copies[id(t)] for t in tensors] for peer, tensors in send.items()}
        known: dict[int, int] = {}
        outgoing = {
            peer: [*tensors, torch.tensor([_checksum(tensors, known)])]
            for peer, tensors in send.items()
            if tensors
        }
        incoming = {
            peer: [*tensors, torch.empty(1, dtype=torch.int64)]
            for peer, tensors in receive.items()
            if tensors
        }
        finish = self._inner.start({**send, **outgoing}, {**receive, **incoming})

        def wait() -> Messages:
            received = dict(finish())
            for peer in incoming:
                *tensors, checksum = received[peer]
                if checksum.tolist() != [_checksum(tensors, {})]:
                    raise ExchangeFailed(f"the message from rank {peer} is damaged")
                received[peer] = tensors
            return received

        return wait

    def close(self) -> None:
        self._inner.close()

    def allocate(self, size: int) -> Tensor:
        return self._inner.allocate(size)


def _checksum(tensors: Sequence[Tensor], known: dict[int, int]) -> int:
    """Combine the tensors' checksums. `known` has them by `id`, as many go to several peers."""
    total = 0
    for tensor in tensors:
        if id(tensor) not in known:
            known[id(tensor)] = google_crc32c.value(tensor.numpy())
        total = google_crc32c.extend(total, known[id(tensor)].to_bytes(4, "little"))
    return total
