"""Small messages from every rank to all others, from which all reach the same decision."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import numpy as np
import torch

from learners.peers.transport import ExchangeFailed, Exchanges, Messages, Transport
from workflow.arrays.digests import DIGEST_BYTES
from workflow.averaging.blocks import Claim, Contribution, Fault, FaultKind, StepReport
from workflow.types import Array


class Disagreement(ExchangeFailed):
    """The values of a step cannot be trusted."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.why)
        self.fault = fault


class AllGather:
    """Sends a vector of 8-byte numbers to all ranks, along with other messages."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        group = transport.group
        self._peers = [rank for rank in range(group.size) if rank != group.rank]
        self._outgoing = [torch.empty(0), torch.empty(0)]
        self._incoming: dict[int, torch.Tensor] = {}

    def __call__(
        self, vector: Array, send: Messages | None = None, receive: Messages | None = None
    ) -> Exchanges[tuple[Array, Messages]]:
        """Return all vectors (ranks, n), and the other tensors that arrived."""
        transport = self._transport
        send = send or {}
        receive = receive or {}
        words = torch.from_numpy(vector.view(np.float32))
        self._outgoing.reverse()  # peers may still read the previous vector
        if len(self._outgoing[0]) < len(words):
            self._outgoing[0] = transport.allocate(2 * len(words))
        sent = self._outgoing[0][: len(words)].copy_(words)
        resized = any(len(buffer) != len(sent) for buffer in self._incoming.values())
        if resized or not self._incoming:
            self._incoming = {peer: torch.empty_like(sent) for peer in self._peers}
        wait = transport.start(
            {peer: [sent, *send.get(peer, ())] for peer in self._peers},
            {peer: [self._incoming[peer], *receive.get(peer, ())] for peer in self._peers},
        )
        yield
        received = wait()
        table = np.empty((transport.group.size, len(vector)), vector.dtype)
        table[transport.group.rank] = vector
        for peer in self._peers:
            table[peer] = received[peer][0].numpy().view(vector.dtype)
        return table, {peer: received[peer][1:] for peer in self._peers}


def own_losses(inputs: Sequence[Contribution], report: StepReport) -> list[float]:
    """Return the total loss of each gradient, or 0 for those that other ranks computed."""
    return [report.losses[c.name][0]["total"] if c.name in report.losses else 0.0 for c in inputs]


def quorum_reason(usable: int, quorum: int) -> str:
    """Return why a step with so many usable gradients is skipped, or ""."""
    return f"quorum: {usable} usable of {quorum} required" if usable < quorum else ""


def confirm(
    gather: AllGather, claims: Mapping[Claim, str], ignored: Collection[int] = ()
) -> Exchanges[None]:
    """Compare digests with all ranks but the `ignored`; raise Disagreement if any differ.

    All ranks pass the same keys in the same order, with "" for values that they have not seen.
    """
    digests = [bytes.fromhex(digest) or bytes(DIGEST_BYTES) for digest in claims.values()]
    own = np.frombuffer(bytearray().join(digests), np.uint64)
    table, _ = yield from gather(own)
    table[[*ignored]] = 0
    stated = table != 0
    if not (stated & (table != table.max(axis=0))).any():
        return
    seen = {claim: digest for claim, digest in claims.items() if digest}
    differs_from_own = (stated & (own != 0) & (table != own)).any(axis=1)
    differing = tuple(np.flatnonzero(differs_from_own).tolist())
    fault = Fault(FaultKind.DISPUTE, "the digests differ", claims=seen, differing=differing)
    raise Disagreement(fault)
