"""Small messages from every rank to all others, from which all reach the same decision."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

import numpy as np
import torch

from learners.peers.transport import ExchangeFailed, Exchanges, Messages, Routes, Transport
from workflow.averaging.blocks import Claim, Contribution, Fault, FaultKind, StepReport
from workflow.data.arrays.digests import DIGEST_BYTES
from workflow.data.types import Array

WORDS = 2  # float32 values that carry an 8-byte number
NO_ROUTES = Routes({}, {}, 0)


class Disagreement(ExchangeFailed):
    """The values of a step cannot be trusted."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.why)
        self.fault = fault


class Mailbox:
    """Exchanges vectors of 8-byte numbers between the ranks' hosts, along with other messages."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._outgoing = [torch.empty(0), torch.empty(0)]
        self._turn = 0
        self._layout: object = None

    def __call__(
        self,
        values: Array,
        spans: Sequence[tuple[int, int]],
        sizes: Sequence[int],
        others: Routes = NO_ROUTES,
        after: Sequence[Callable[[], object]] = (),
    ) -> Exchanges[tuple[Array, Messages]]:
        """Return the joined vectors from all ranks, including this one, and the other tensors.

        Args:
            values: What this rank sends.
            spans: The range of those that each rank gets.
            sizes: The length of the vector from each rank.
            others: Further tensors, which follow the vector in each message.
            after: The waits of earlier exchanges, which are finished first.
        """
        transport = self._transport
        layout = len(values), spans, sizes, others
        if layout != self._layout:
            self._layout = layout
            self._plan(*layout)
        self._turn = 1 - self._turn  # peers may still read the previous vector
        words = torch.from_numpy(values.view(np.float32))
        self._outgoing[self._turn][: len(words)].copy_(words)
        routes = self._routes[self._turn]
        wait = transport.all_to_all(routes)
        yield
        for earlier in after:
            earlier()
        received = wait()
        arrived = others.receive
        if received is not routes.receive:  # they may be views of the peers' memory
            for peer, buffers in routes.receive.items():
                buffers[0].copy_(received[peer][0])
            arrived = {peer: received[peer][1:] for peer in others.receive}
        joined = self._incoming.to("cpu", copy=True).numpy().view(values.dtype)
        joined[self._own] = values[slice(*spans[transport.group.rank])]
        return joined, arrived

    def _plan(
        self, size: int, spans: Sequence[tuple[int, int]], sizes: Sequence[int], others: Routes
    ) -> None:
        transport = self._transport
        rank = transport.group.rank
        peers = [peer for peer in range(transport.group.size) if peer != rank]
        words = [WORDS * length for length in sizes]
        self._incoming = torch.empty(sum(words), dtype=torch.float32, device=transport.device)
        self._own = slice(sum(sizes[:rank]), sum(sizes[: rank + 1]))
        parts = self._incoming.split_with_sizes(words)
        receive = {peer: [parts[peer], *others.receive.get(peer, ())] for peer in peers}
        if len(self._outgoing[0]) < WORDS * size:
            self._outgoing = [transport.allocate(2 * WORDS * size) for _ in range(2)]
        self._routes = []
        for buffer in self._outgoing:
            vectors = {span: buffer[WORDS * span[0] : WORDS * span[1]] for span in spans}
            send = {peer: [vectors[spans[peer]], *others.send.get(peer, ())] for peer in peers}
            self._routes.append(Routes(send, receive, 1 + others.depth))


class AllGather:
    """Sends one vector of 8-byte numbers to all ranks, along with other messages."""

    def __init__(self, transport: Transport) -> None:
        self._mailbox = Mailbox(transport)
        self._ranks = transport.group.size

    def __call__(
        self, vector: Array, send: Messages | None = None, receive: Messages | None = None
    ) -> Exchanges[tuple[Array, Messages]]:
        """Return all vectors (ranks, n), and the other tensors that arrived."""
        others = Routes(send or {}, receive or {}, 0) if send or receive else NO_ROUTES
        return self.along_with(vector, others)

    def along_with(
        self, vector: Array, others: Routes, after: Sequence[Callable[[], object]] = ()
    ) -> Exchanges[tuple[Array, Messages]]:
        """The same for routes that repeat; see `Mailbox`."""
        spans = [(0, len(vector))] * self._ranks
        sizes = [len(vector)] * self._ranks
        joined, received = yield from self._mailbox(vector, spans, sizes, others, after)
        return joined.reshape(self._ranks, -1), received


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
