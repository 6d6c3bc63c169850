"""Send each chunk of the gradients to its aggregators, bucket by bucket."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from learners.peers.chunks import Chunk
from learners.peers.transport import Messages, Routes, Transport
from learners.reducers.tensors import Rows
from workflow.averaging.blocks import Contribution

Forge = Callable[[int, Chunk, Tensor], Tensor]  # what an aggregator gets of a gradient's chunk


class Scatter:
    """Serves one division of the gradients.

    Args:
        transport: The connections to the group.
        buckets: The chunks of each, in the order in which they leave.
        copies: Whether the rows of a chunk become one matrix in this rank's own memory.
    """

    def __init__(
        self, transport: Transport, buckets: Sequence[Sequence[Chunk]], *, copies: bool
    ) -> None:
        self.buckets = buckets
        self.copies = copies
        self._transport = transport
        self._rank = rank = transport.group.rank
        self._aggregated = [[c for c in chunks if rank in c.owners] for chunks in buckets]
        self._most_chunks = [
            max(Counter(owner for chunk in chunks for owner in chunk.owners).values())
            for chunks in buckets
        ]
        self._inbox: dict[Chunk, Tensor] = {}  # (gradients, values)
        self._inbox_rows: dict[Chunk, Sequence[Tensor]] = {}
        self._capacity = 0  # in gradients
        self._pieces: dict[int, tuple[Tensor, list[list[Tensor]]]] = {}  # see `_pieces_of`

    def begin(
        self, inputs: Sequence[Contribution], own: Mapping[str, Tensor], forge: Forge | None
    ) -> None:
        """Start a step. `own` has the buffers for this rank's gradients, by name."""
        self._inputs = inputs
        self._own = own
        self._forge = forge
        self._sent = [gradient for gradient in inputs if gradient.ranks[0] == self._rank]
        self._received = [
            (position, gradient.ranks[0])
            for position, gradient in enumerate(inputs)
            if self._rank not in gradient.ranks
        ]
        self._most_gradients = max(Counter(one.ranks[0] for one in inputs).values(), default=0)
        self._waits: list[Callable[[], Messages]] = []
        if len(inputs) > self._capacity:
            self._allocate(len(inputs))

    def unsent(self) -> Sequence[Sequence[Chunk]]:
        """Return the buckets that have not left in this step."""
        return self.buckets[len(self._waits) :]

    def send_next(self) -> None:
        """Start sending a bucket of each gradient to the aggregators that have not computed it."""
        number = len(self._waits)
        receive: dict[int, list[Tensor]] = defaultdict(list)
        buffers = [self._inbox_rows[chunk] for chunk in self._aggregated[number]]
        for position, sender in self._received:
            receive[sender] += [rows[position] for rows in buffers]
        depth = self._most_gradients * self._most_chunks[number]
        routes = Routes(self._outgoing(number), receive, depth)
        self._waits.append(self._transport.all_to_all(routes))

    def rows(self) -> dict[Chunk, Rows]:
        """Wait for all buckets, and return the chunks that this rank aggregates."""
        rows: dict[Chunk, Rows] = {}
        for chunks, wait in zip(self._aggregated, self._waits, strict=True):
            received = wait()
            if self.copies and self._transport.overlaps:
                rows |= {chunk: self._completed_inbox(chunk) for chunk in chunks}
            else:
                rows |= self._sorted_by_chunk(chunks, received)
        return rows

    def _allocate(self, gradients: int) -> None:
        """A transport that returns views uses only the sizes, so untouched pages cost nothing."""
        self._capacity = gradients
        device = self._transport.device
        for chunk in (chunk for chunks in self._aggregated for chunk in chunks):
            shape = gradients, chunk.last - chunk.first
            self._inbox[chunk] = torch.empty(shape, dtype=torch.float32, device=device)
            self._inbox_rows[chunk] = self._inbox[chunk].unbind()

    def _outgoing(self, number: int) -> Messages:
        send: dict[int, list[Tensor]] = defaultdict(list)
        for place, gradient in enumerate(self._sent):
            whole = self._own[gradient.name]
            pieces = self._pieces_of(place, whole)[number]
            for chunk, piece in zip(self.buckets[number], pieces, strict=True):
                for owner in chunk.owners:
                    if owner not in gradient.ranks:
                        values = piece if self._forge is None else self._forge(owner, chunk, whole)
                        send[owner].append(values)
        return send

    def _pieces_of(self, place: int, gradient: Tensor) -> list[list[Tensor]]:
        """Return the chunks of this rank's first, second or later gradient, by bucket."""
        buffer, pieces = self._pieces.get(place, (None, []))
        if buffer is not gradient:
            pieces = [[chunk.of(gradient) for chunk in chunks] for chunks in self.buckets]
            self._pieces[place] = gradient, pieces
        return pieces

    def _completed_inbox(self, chunk: Chunk) -> Rows:
        """Add the gradients that this rank has computed to those that have arrived."""
        for position, gradient in enumerate(self._inputs):
            if self._rank in gradient.ranks:
                self._inbox_rows[chunk][position].copy_(chunk.of(self._own[gradient.name]))
        return self._inbox[chunk][: len(self._inputs)]

    def _sorted_by_chunk(self, chunks: Sequence[Chunk], received: Messages) -> dict[Chunk, Rows]:
        arrived = {peer: iter(tensors) for peer, tensors in received.items()}
        rows: dict[Chunk, list[Tensor]] = {chunk: [] for chunk in chunks}
        for gradient in self._inputs:
            for chunk, own_rows in rows.items():
                if self._rank in gradient.ranks:
                    own_rows.append(chunk.of(self._own[gradient.name]))
                else:
                    own_rows.append(next(arrived[gradient.ranks[0]]))
        if not self.copies:
            return {**rows}
        count = len(self._inputs)
        return {chunk: torch.stack(rows[chunk], out=self._inbox[chunk][:count]) for chunk in rows}
