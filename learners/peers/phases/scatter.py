"""Send each chunk of the gradients to its aggregators, bucket by bucket."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from learners.peers.chunks import ALIGNMENT, Chunk, Stripe
from learners.peers.transport import Messages, Routes, Transport
from learners.reducers.tensors import Rows
from workflow.averaging.blocks import Contribution

Forge = Callable[[int, Chunk, Tensor], Tensor]  # what an aggregator gets of a gradient's chunk


class Scatter:
    """Serves one division of the gradients.

    Args:
        transport: The connections to the group.
        buckets: The chunks of each, in the order in which they leave.
        copies: Whether the rows of a chunk become a matrix in this rank's own memory.
    """

    def __init__(
        self, transport: Transport, buckets: Sequence[Sequence[Chunk]], *, copies: bool
    ) -> None:
        self._buckets = buckets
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
        self._stripes: list[tuple[list[Chunk], Tensor]] = []  # of which the inbox has views
        self._capacity = 0  # in gradients
        self._routes: dict[int, Routes] = {}  # by bucket; most steps have the same
        self._layout: object = None  # all that they depend on

    def begin(
        self, inputs: Sequence[Contribution], own: Mapping[str, Tensor], forge: Forge | None
    ) -> None:
        """Start a step. `own` has the buffers for this rank's gradients, by name."""
        self._inputs = inputs
        self._own = own
        self._forge = forge
        self._waits: list[Callable[[], Messages]] = []
        if len(inputs) > self._capacity:
            self._allocate(len(inputs))
        # The routes keep these buffers alive, so an equal address is the same buffer.
        buffers = {name: gradient.data_ptr() for name, gradient in own.items()}
        layout = [(one.ranks, buffers.get(one.name)) for one in inputs]
        if layout != self._layout or forge is not None:
            self._layout = layout
            self._routes = {}

    def unsent(self) -> Sequence[Sequence[Chunk]]:
        """Return the buckets that have not left in this step."""
        return self._buckets[len(self._waits) :]

    def send_next(self) -> None:
        """Start sending a bucket of each gradient to the aggregators that have not computed it."""
        number = len(self._waits)
        if number not in self._routes:
            most_gradients = max(Counter(one.ranks[0] for one in self._inputs).values(), default=0)
            depth = most_gradients * self._most_chunks[number]
            self._routes[number] = Routes(self._outgoing(number), self._incoming(number), depth)
        self._waits.append(self._transport.all_to_all(self._routes[number]))

    def rows(self) -> dict[Chunk, Rows]:
        """Wait for all buckets, and return the chunks that this rank aggregates."""
        rows: dict[Chunk, Rows] = {}
        for chunks, wait in zip(self._aggregated, self._waits, strict=True):
            received = wait()
            if not (self.copies and self._transport.overlaps):
                rows |= self._sorted_by_chunk(chunks, received)
        if not self.copies:
            return rows
        self._complete_inbox(rows)
        return {chunk: matrix[: len(self._inputs)] for chunk, matrix in self._inbox.items()}

    def stripes(self, rows: Mapping[Chunk, Rows]) -> list[Stripe]:
        """Return the same rows in as few matrices as possible, which saves a GPU many kernels."""
        if not self.copies:
            return [Stripe([chunk], own) for chunk, own in rows.items()]
        return [Stripe(chunks, matrix[: len(self._inputs)]) for chunks, matrix in self._stripes]

    def _allocate(self, gradients: int) -> None:
        """A transport that returns views uses only the sizes, so untouched pages cost nothing."""
        self._capacity = gradients
        by_index = defaultdict(list)
        for chunk in (chunk for chunks in self._aggregated for chunk in chunks):
            by_index[chunk.index].append(chunk)
        self._stripes = []
        for chunks in by_index.values():
            sizes = [chunk.last - chunk.first for chunk in chunks]
            shape = gradients, sum(sizes) + -sum(sizes) % ALIGNMENT
            padded = torch.empty(shape, dtype=torch.float32, device=self._transport.device)
            matrix = padded[:, : sum(sizes)]
            self._stripes.append((chunks, matrix))
            for chunk, part in zip(chunks, matrix.split_with_sizes(sizes, 1), strict=True):
                self._inbox[chunk] = part
                self._inbox_rows[chunk] = part.unbind()

    def _outgoing(self, number: int) -> Messages:
        send: dict[int, list[Tensor]] = defaultdict(list)
        for gradient in (one for one in self._inputs if one.ranks[0] == self._rank):
            whole = self._own[gradient.name]
            for chunk in self._buckets[number]:
                for owner in set(chunk.owners) - set(gradient.ranks):
                    if self._forge is None:
                        send[owner].append(chunk.of(whole))
                    else:
                        send[owner].append(self._forge(owner, chunk, whole))
        return send

    def _incoming(self, number: int) -> Messages:
        receive: dict[int, list[Tensor]] = defaultdict(list)
        buffers = [self._inbox_rows[chunk] for chunk in self._aggregated[number]]
        for position, gradient in enumerate(self._inputs):
            if self._rank not in gradient.ranks:
                receive[gradient.ranks[0]] += [rows[position] for rows in buffers]
        return receive

    def _complete_inbox(self, views: Mapping[Chunk, Rows]) -> None:
        """Copy the given rows or, if those of the peers have arrived in place, this rank's own."""
        targets: list[Tensor] = []
        sources: list[Tensor] = []
        for chunk, rows in views.items():
            targets += self._inbox_rows[chunk][: len(rows)]
            sources += rows
        for position, gradient in enumerate(() if views else self._inputs):
            if self._rank in gradient.ranks:
                targets += [rows[position] for rows in self._inbox_rows.values()]
                sources += [chunk.of(self._own[gradient.name]) for chunk in self._inbox_rows]
        if targets:
            torch._foreach_copy_(targets, sources)

    def _sorted_by_chunk(self, chunks: Sequence[Chunk], received: Messages) -> dict[Chunk, Rows]:
        arrived = {peer: iter(tensors) for peer, tensors in received.items()}
        rows: dict[Chunk, list[Tensor]] = {chunk: [] for chunk in chunks}
        for gradient in self._inputs:
            for chunk, own_rows in rows.items():
                if self._rank in gradient.ranks:
                    own_rows.append(chunk.of(self._own[gradient.name]))
                else:
                    own_rows.append(next(arrived[gradient.ranks[0]]))
        return {**rows}
