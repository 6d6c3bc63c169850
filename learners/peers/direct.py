"""The direct all-reduce: each learner applies the rule to one chunk of all gradients.

    gradient chunks -> their aggregators -> rule -> update chunks -> all learners

A chunk's result depends only on the gradients and their order. The update is therefore bitwise
independent of the number of learners, and equal to that of a single reducer.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from learners.peers.transport import ExchangeFailed, Messages, Transport
from learners.reducers.angles import symmetrise
from learners.reducers.means import mean_with_products
from learners.reducers.mixing import reduce_tolerance
from learners.reducers.reducer import all_finite
from learners.reducers.rules import Mean, protect_statistics
from workflow.averaging.blocks import NOT_FINITE, Block, Claim, Contribution, StepReport
from workflow.digests import digest_of
from workflow.errors import DataError
from workflow.protocols import Rule
from workflow.types import Array

BUCKET = 2**20  # values from which a separate transfer pays off
MAX_BUCKETS = 8
COLUMNS = 2**15  # stacked at a time, so that they stay in the cache


@dataclass(frozen=True)
class Chunk:
    """A range of the flat gradient and the ranks that aggregate it. The first sends the result."""

    first: int
    last: int
    owners: tuple[int, ...]

    def of(self, flat: Tensor) -> Tensor:
        return flat[self.first : self.last]


def bucket_ranges(size: int, parameters: int) -> list[tuple[int, int]]:
    """Split a flat gradient in the order in which the backward pass completes it.

    The values after the first `parameters`, such as changes of buffers, are complete last.
    """
    count = min(MAX_BUCKETS, math.ceil(parameters / BUCKET))
    if count < 2:
        return [(0, size)]
    edges = [parameters * i // count for i in range(count + 1)]
    return [*reversed([*pairwise(edges)]), (parameters, size)]


def split(first: int, last: int, block: Block, count: int) -> list[Chunk]:
    """Divide a range into at most `count` chunks and assign them to the aggregators."""
    edges = [first + (last - first) * i // count for i in range(count + 1)]
    ring = 2 * block.aggregators
    return [
        Chunk(a, b, ring[i : i + block.replicas])
        for i, (a, b) in enumerate(pairwise(edges))
        if a < b
    ]


class DirectAllReduce:
    """Aggregates gradients of `size` values, of which the first `parameters` are derivatives.

    For each step, call `begin`, optionally `ready` during the backward pass, and then `finish`.

    Args:
        transport: The connections to the group.
        rule: Aggregation rule. It is sharded if it works coordinate by coordinate.
        size: Values per gradient.
        parameters: See `bucket_ranges`.
        voting: Whether to report digests of the gradients.
        buffers: How many of the last values are changes of buffers.
    """

    def __init__(
        self,
        transport: Transport,
        rule: Rule,
        *,
        size: int,
        parameters: int,
        voting: bool,
        buffers: int = 0,
    ) -> None:
        self._buffers = buffers
        self._transport, self._rule, self._voting = transport, rule, voting
        self._rank = transport.group.rank
        self._sharded = getattr(rule, "by_column", False)
        overlap = transport.overlaps and self._sharded
        self._ranges = bucket_ranges(size, parameters) if overlap else [(0, size)]
        self._results = transport.allocate(size)  # peers read it while the optimizer uses _update
        self._update = transport.allocate(size)
        self._inbox: dict[tuple[int, int], Tensor] = {}  # by gradient position and first value
        self._buckets: list[list[Chunk]] = []
        self._started: list[Callable[[], Messages]] = []
        self._stacked: Array = np.empty(0, np.float32)
        self._flags = torch.empty(0)  # see `_agree_on_finite`
        self.overlaps = len(self._ranges) > 1
        self.claims: dict[Claim, str] = {}
        self.corrupt: Callable[[Array, int], Array] | None = None  # simulates an attack

    def prepare(self, block: Block) -> None:
        """Assign the chunks for a block."""
        count = len(block.aggregators) if self._sharded else 1
        buckets = [some for a, b in self._ranges if (some := split(a, b, block, count))]
        if buckets != self._buckets:
            self._buckets, self._inbox = buckets, {}
        self._verify, self.claims = block.replicas > 1, {}
        self._screen, self._quorum = block.screen, block.quorum

    def begin(self, step: int, inputs: Sequence[Contribution], own: Mapping[str, Tensor]) -> None:
        """Start a step. `own` has the buffers for this learner's gradients, by name."""
        self._step, self._inputs, self._own, self._started = step, inputs, own, []

    def ready(self, first: int, last: int) -> None:
        """Start sending the next buckets, as far as they lie in a completed range of values."""
        for chunks in self._buckets[len(self._started) :]:
            if chunks[0].first < first or chunks[-1].last > last:
                return
            self._started.append(self._scatter(chunks))

    def finish(self, report: StepReport) -> Tensor:
        """Return the update (size,), which is valid until the next step."""
        self.ready(0, len(self._update))
        if self._voting:
            self._cast_votes()
        chunks = [chunk for bucket in self._buckets for chunk in bucket]
        arriving, used = self._receive(), [*range(len(self._inputs))]
        if self._screen:
            arrived = dict(arriving)
            arriving, used = iter(arrived.items()), self._agree_on_finite(chunks, arrived)
            report.rejected = tuple(one.name for i, one in enumerate(self._inputs) if i not in used)
        rule = reduce_tolerance(self._rule, len(report.rejected))
        report.gram = np.zeros((len(used) + 1,) * 2)
        for chunk, all_rows in arriving:
            rows = [all_rows[i] for i in used]
            try:
                self._aggregate(rule, rows, chunk, report.gram)
            except (DataError, ExchangeFailed):
                if all(map(is_finite, rows)):
                    raise
                raise ExchangeFailed(NOT_FINITE) from None
        self._gather(chunks)
        return self._update

    def _receive(self) -> Iterator[tuple[Chunk, list[Tensor]]]:
        """Yield each chunk that this learner aggregates, with that range of every gradient."""
        for chunks, wait in zip(self._buckets, self._started, strict=True):
            received = {peer: list(tensors) for peer, tensors in wait().items()}
            for chunk in chunks:
                if self._rank in chunk.owners:
                    yield chunk, [self._row(chunk, i, received) for i in range(len(self._inputs))]

    def _agree_on_finite(
        self, chunks: Sequence[Chunk], arrived: Mapping[Chunk, Sequence[Tensor]]
    ) -> list[int]:
        """Return the positions of the gradients that are finite in all chunks.

        Every owner of a chunk flags its rows, and each learner compares the owners' flags. As one
        of them is honest, no aggregator can have a sound gradient left out.
        """
        shape = len(chunks), len(self._inputs)
        own = [
            [not is_finite(row) for row in arrived.get(c, ())] or [False] * shape[1] for c in chunks
        ]
        if len(self._flags) < math.prod(shape):
            self._flags = self._transport.allocate(math.prod(shape))
        sent = self._flags[: math.prod(shape)].copy_(torch.tensor(own).view(-1))
        peers = set(range(self._transport.group.size)) - {self._rank}
        buffers = {peer: [torch.empty_like(sent)] for peer in peers}
        received = self._transport.start({peer: [sent] for peer in peers}, buffers)()
        flags = {peer: received[peer][0].view(shape).bool().tolist() for peer in peers}
        flags[self._rank], rejected = own, set[int]()
        for i, chunk in enumerate(chunks):
            if any(flags[owner][i] != flags[chunk.owners[0]][i] for owner in chunk.owners):
                raise ExchangeFailed("the aggregators disagree on which gradients are finite")
            rejected |= {row for row, flag in enumerate(flags[chunk.owners[0]][i]) if flag}
        if shape[1] - len(rejected) < self._quorum:
            raise ExchangeFailed("too few gradients are finite")
        return [row for row in range(shape[1]) if row not in rejected]

    def _scatter(self, chunks: Sequence[Chunk]) -> Callable[[], Messages]:
        send, receive = defaultdict(list), defaultdict(list)
        for i, chunk in ((i, c) for c in chunks for i in range(len(self._inputs))):
            name, _, ranks = self._inputs[i]
            if self._rank == ranks[0]:
                for owner in set(chunk.owners) - set(ranks):
                    send[owner].append(chunk.of(self._own[name]))
            elif self._rank in chunk.owners and self._rank not in ranks:
                if (i, chunk.first) not in self._inbox:
                    self._inbox[i, chunk.first] = torch.empty_like(chunk.of(self._update))
                receive[ranks[0]].append(self._inbox[i, chunk.first])
        return self._transport.start(send, receive)

    def _cast_votes(self) -> None:
        for one in self._inputs:
            for chunks in self._buckets if self._rank in one.ranks else ():
                for chunk in chunks:
                    self._claim(chunk, chunk.of(self._own[one.name]), one)

    def _row(self, chunk: Chunk, i: int, received: Mapping[int, list[Tensor]]) -> Tensor:
        one = self._inputs[i]
        if self._rank in one.ranks:
            return chunk.of(self._own[one.name])
        row = received[one.ranks[0]].pop(0)
        if self._voting:  # the sender could change shared memory after it was hashed
            row = self._inbox[i, chunk.first].copy_(row)
            self._claim(chunk, row, one)
        return row

    def _claim(self, chunk: Chunk, values: Tensor, of: Contribution | None = None) -> None:
        part, sender = (0, chunk.owners[0]) if of is None else (of.part, of.ranks[0])
        claim = Claim(self._step, of is None, part, chunk.first, sender)
        self.claims[claim] = digest_of({"values": values.numpy()})

    def _aggregate(self, rule: Rule, rows: Sequence[Tensor], chunk: Chunk, gram: Array) -> None:
        """Apply the rule to a chunk. Its sender also adds the inner products to `gram`."""
        sends = self._rank == chunk.owners[0]
        out = chunk.of(self._results if sends else self._update)
        if out.device.type != "cpu":
            products = device_mean(rows, out)
        elif isinstance(rule, Mean):
            products = mean_with_products([row.numpy() for row in rows], out.numpy())[1]
        else:
            arrays = [row.numpy() for row in rows]
            products = self._apply_rule(rule, arrays, out.numpy(), measure=sends)
        if not sends:
            return
        if not np.isfinite(products).all():
            raise ExchangeFailed("the update is not finite")
        gram += products
        if self.corrupt is not None:
            out.copy_(torch.tensor(self.corrupt(out.cpu().numpy(), self._step)))
        chunk.of(self._update).copy_(out)

    def _apply_rule(self, rule: Rule, rows: Sequence[Array], out: Array, *, measure: bool) -> Array:
        from learners.reducers import kernels  # small means do not need numba

        height, width = len(rows) + 1, COLUMNS if self._sharded else len(out)
        if len(self._stacked) < height * width:
            self._stacked = np.empty(height * width, np.float32)
        gram = np.zeros((height, height))
        for first in range(0, len(out), width):
            result = out[first : first + width]
            stacked = self._stacked[: height * len(result)].reshape(height, -1)
            for target, row in zip(stacked, rows, strict=False):
                target[:] = row[first : first + width]
            result[:] = np.reshape(rule(stacked[:-1]), result.shape)
            protect_statistics(rule, stacked[:-1], result, buffers=self._buffers or None)
            if measure:
                stacked[-1] = result
                kernels.add_products(stacked, gram)
            elif not all_finite(result):  # the sender may have concealed it
                raise ExchangeFailed("the update is not finite")
        return symmetrise(gram, [*rows, out]) if measure else gram

    def _gather(self, chunks: Sequence[Chunk]) -> None:
        send, receive = defaultdict(list), defaultdict(list)
        for chunk in chunks:
            if self._rank == chunk.owners[0]:
                for peer in set(range(self._transport.group.size)) - set(chunk.owners):
                    send[peer].append(chunk.of(self._results))
            elif self._rank not in chunk.owners:
                receive[chunk.owners[0]].append(chunk.of(self._update))
        received = self._transport.start(send, receive)()
        for peer, targets in receive.items():
            for target, values in zip(targets, received[peer], strict=True):
                target.copy_(values)  # free if the transport wrote to the target
        for chunk in chunks if self._verify else ():
            self._claim(chunk, chunk.of(self._update))


def is_finite(values: Tensor) -> bool:
    """Return whether a 1-D tensor has only finite values."""
    return all_finite(values.numpy()) if values.is_cpu else bool(values.isfinite().all())


def device_mean(rows: Sequence[Tensor], out: Tensor) -> Array:
    """Like `mean_with_products`, in PyTorch. Only the inner products leave the device."""
    total = torch.zeros_like(out, dtype=torch.float64)
    for row in rows:
        total += row
    out.copy_(total / total.new_tensor(len(rows)))  # a Python divisor would be inverted on a GPU
    stacked = torch.stack([*rows, out])
    return (stacked @ stacked.T).double().cpu().numpy()
