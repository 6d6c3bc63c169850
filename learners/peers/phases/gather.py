"""Send the aggregated chunks to all ranks, along with a header of a few numbers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence

from torch import Tensor

from learners.peers.agreement import AllGather
from learners.peers.chunks import Chunk
from learners.peers.transport import Exchanges, Messages, Routes, Transport
from workflow.data.types import Array


class Gather:
    """Serves one division of the gradients.

    Args:
        transport: The connections to the group.
        headers: Exchanges those.
        buckets: The chunks of each.
        results: The flat vector from which this rank sends its chunks.
        update: The one into which a transport that overlaps receives the others.
        relays: Whether chunks may pass through other ranks. NCCL's ring uses all network cards
            of a node, but a wrong value then does not show who changed it.
    """

    def __init__(
        self,
        transport: Transport,
        headers: AllGather,
        buckets: Sequence[Sequence[Chunk]],
        *,
        results: Tensor,
        update: Tensor,
        relays: bool,
    ) -> None:
        self._transport = transport
        self._headers = headers
        self._results = results
        self._update = update
        rank = transport.group.rank
        self._relayed = []  # whole buckets, each with this rank's chunk
        self._direct: dict[int, list[Chunk]] = defaultdict(list)  # by their sender
        for chunks in buckets:
            if relays and _is_even(chunks, transport.group.size):
                whole = update[chunks[0].first : chunks[-1].last]
                self._relayed.append((whole, chunks[rank].of(results)))
            else:
                for chunk in chunks:
                    self._direct[chunk.owners[0]].append(chunk)
        depth = max(map(len, self._direct.values()), default=0)
        self._own = self._direct.pop(rank, [])
        peers = (peer for peer in range(transport.group.size) if peer != rank)
        send = dict.fromkeys(peers, tuple(chunk.of(results) for chunk in self._own))
        receive = {
            peer: [chunk.of(update) for chunk in chunks] for peer, chunks in self._direct.items()
        }
        self._routes = Routes(send, receive, depth)
        self._received: Messages = {}

    def __call__(self, header: Array) -> Exchanges[Array]:
        """Exchange the chunks, and return the headers (ranks, n)."""
        waits: list[Callable[[], None]] = []
        for whole, own in self._relayed:
            waits.append(self._transport.all_gather(whole, own))
        table, self._received = yield from self._headers.along_with(header, self._routes, waits)
        return table

    def assemble(self, spare: Tensor | None) -> Tensor:
        """Join the chunks of the last exchange to the update, in a spare vector if that is free."""
        has_arrived = self._transport.overlaps or self._relayed
        update = self._update if spare is None or has_arrived else spare
        for chunk in self._own:
            chunk.of(update).copy_(chunk.of(self._results))
        if self._received is self._routes.receive and update is self._update:
            return update
        for peer, chunks in self._direct.items():
            for chunk, values in zip(chunks, self._received[peer], strict=True):
                chunk.of(update).copy_(values)  # which is free if they have arrived there
        return update


def _is_even(chunks: Sequence[Chunk], ranks: int) -> bool:
    """Return whether each rank sends one chunk, of the same size and in the order of the ranks."""
    sizes = {chunk.last - chunk.first for chunk in chunks}
    return len(sizes) == 1 and [chunk.owners[0] for chunk in chunks] == [*range(ranks)]
