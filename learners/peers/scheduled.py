"""Average gradients along a ring, grid or mesh schedule, with optional compression.

Partial sums travel in float64, which makes the mean independent of the schedule; see
learners/reducers/averager.py for the limit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.peers.agreement import AllGather, own_losses, quorum_reason
from learners.peers.transport import ExchangeFailed, Exchanges, Transport, complete, exchange_into
from learners.reducers.averager import Averager
from learners.reducers.compression import SparseChunk, sparsify, split_chunks, to_dense
from learners.reducers.mixing import euclidean_norm
from workflow.averaging.blocks import Block, Contribution, StepReport, Summand
from workflow.averaging.plans import AllReducePlan, Hop, after_round
from workflow.protocols import Compression
from workflow.types import Array


class ScheduledAllReduce:
    """Runs one rank's share of a plan, whose members are the last ranks of the group, in order.

    If they are reducers, the learners send them their gradients and receive the update.
    """

    def __init__(
        self,
        transport: Transport,
        plan: AllReducePlan,
        *,
        size: int,
        compression: Compression | None,
    ) -> None:
        self._transport, self._plan, self._size = transport, plan, size
        self._compression, self._all_gather = compression, AllGather(transport)
        self._rank, self._first = transport.group.rank, transport.group.size - len(plan.members)
        self._ranks = {cell: rank for rank, cell in enumerate(plan.members, self._first)}
        self._cell = plan.members[self._rank - self._first] if self._rank >= self._first else -1
        self._rounds = [
            (max(len(hop.way) for hop in hops) - 1, [hop for hop in hops if self._cell in hop.way])
            for hops in plan.rounds
        ]
        adding = [i + 1 for i, hops in enumerate(plan.rounds) if any(hop.adds for hop in hops)]
        self._summing = max(adding, default=0)  # later rounds only distribute finished chunks

    def run(
        self,
        block: Block,
        step: int,
        own: Mapping[str, Tensor],
        carried: dict[str, Any],
        report: StepReport,
    ) -> Exchanges[Tensor | None]:
        """Return the mean of the finite gradients, or None if the step is skipped.

        This updates the compression state in `carried`.
        """
        inputs = block.steps[step]
        summands = block.summands(inputs)
        gradients = yield from self._collect(inputs, summands, own, report)
        used = len(inputs) - len(report.rejected)
        report.skipped = quorum_reason(used, block.quorum)
        if report.skipped:
            return None
        total = np.zeros(self._size if self._cell >= 0 else 0)
        for summand in (one for one in summands if one.rank == self._rank):
            rows = [gradients[c.name] for c in summand.inputs if c.name not in report.rejected]
            if rows and self._compression is not None:
                values, density, carried[summand.key] = sparsify(
                    self._compression,
                    np.asarray(np.sum(rows, axis=0, dtype=np.float64)),
                    carried.get(summand.key, {}),
                    step=step,
                )
                report.metrics.setdefault("density", {})[summand.name], rows = density, [values]
            for row in rows:
                total += row
        pieces: list[Any] = np.array_split(total, self._plan.pieces)
        if self._compression is not None:
            places = np.flatnonzero(total)
            pieces = split_chunks(places, total[places], size=len(total), pieces=len(pieces))
        pieces = yield from self._run(self._rounds[: self._summing], pieces)
        pieces = [_divide(piece, used) for piece in pieces]
        pieces = yield from self._run(self._rounds[self._summing :], pieces)
        dense = [to_dense(p) if isinstance(p, SparseChunk) else p for p in pieces]
        update = yield from self._distribute(np.concatenate(dense, dtype=np.float32))
        report.metrics["norm"] = euclidean_norm(update)
        return torch.from_numpy(update)

    def mean(
        self,
        step: int,
        inputs: Sequence[Contribution],
        own: Mapping[str, Tensor],
        carried: dict[str, Any],
        report: StepReport,
    ) -> Tensor:
        """Like `run`, blocking. Raises ExchangeFailed if no gradient is finite."""
        block = Block(number=0, steps={step: inputs}, aggregators=(), replicas=1, timeout_s=0)
        if (update := complete(self.run(block, step, own, carried, report))) is None:
            raise ExchangeFailed(report.skipped)
        return update

    def _collect(
        self,
        inputs: Sequence[Contribution],
        summands: Sequence[Summand],
        own: Mapping[str, Tensor],
        report: StepReport,
    ) -> Exchanges[dict[str, Array]]:
        """Agree on the finite gradients, and return those that this rank adds up, by name."""
        send, receive, expected = defaultdict(list), defaultdict(list), defaultdict(list)
        for rank, one in ((summand.rank, c) for summand in summands for c in summand.inputs):
            if self._rank == one.ranks[0] != rank:
                send[rank].append(own[one.name])
            elif self._rank == rank != one.ranks[0]:
                receive[one.ranks[0]].append(torch.empty(self._size))
                expected[one.ranks[0]].append(one.name)
        gradients = {name: values.numpy() for name, values in own.items()}
        norms = [euclidean_norm(gradients[c.name]) if c.name in own else 0.0 for c in inputs]
        header = np.array([*own_losses(inputs, report), *norms])
        table, received = yield from self._all_gather(header, send, receive)
        report.totals = [float(table[one.ranks[0], i]) for i, one in enumerate(inputs)]
        by_name = {c.name: float(table[c.ranks[0], len(inputs) + i]) for i, c in enumerate(inputs)}
        report.rejected = tuple(name for name, norm in by_name.items() if not np.isfinite(norm))
        report.metrics["norms"] = {n: x for n, x in by_name.items() if n not in report.rejected}
        for rank, names in expected.items():
            gradients.update(zip(names, (t.numpy() for t in received[rank]), strict=True))
        return gradients

    def _distribute(self, update: Array) -> Exchanges[Array]:
        """Send the update from the reducers, if there are any, to the learners."""
        if not self._first:
            return update
        count = len(self._plan.members)
        if self._cell < 0:
            source = self._first + self._rank % count
            return (yield from self._arrays([], [(source, np.empty(self._size, np.float32))]))[0]
        learners = range(self._rank - self._first, self._first, count)
        yield from self._arrays([(rank, update) for rank in learners], [])
        return update

    def _run(
        self, rounds: Sequence[tuple[int, Sequence[Hop]]], pieces: list[Any]
    ) -> Exchanges[list[Any]]:
        cell, ranks, add = self._cell, self._ranks, Averager().add
        for legs, hops in rounds:
            held = {hop: pieces[hop.piece] for hop in hops}
            for leg in range(legs):  # relays forward what they received in the previous leg
                links = {hop: hop.way[leg : leg + 2] for hop in hops if leg + 1 < len(hop.way)}
                send = [(ranks[b], held[hop]) for hop, (a, b) in links.items() if a == cell]
                receive = {hop: (ranks[a], held[hop]) for hop, (a, b) in links.items() if b == cell}
                chunks = yield from self._chunks(send, [*receive.values()])
                held |= zip(receive, chunks, strict=True)
            arrived = {hop: value for hop, value in held.items() if hop.way[-1] == cell}
            pieces = after_round(cell, pieces, arrived, lambda _, values: add(values)[1])
        return pieces

    def _chunks(
        self, send: Sequence[tuple[int, Any]], like: Sequence[tuple[int, Any]]
    ) -> Exchanges[Sequence[Any]]:
        """Send (rank, chunk) pairs, and return chunks of the given kinds from the given ranks."""
        if self._compression is None:
            return (yield from self._arrays(send, [(r, np.empty_like(c)) for r, c in like]))
        counts = yield from self._arrays(
            [(rank, np.array([len(chunk.places)])) for rank, chunk in send],
            [(rank, np.empty(1, np.int64)) for rank, _ in like],
        )
        arrays = yield from self._arrays(
            [(rank, a) for rank, c in send for a in (c.places.astype(np.int32), c.values)],
            [
                (rank, np.empty(min(count[0], chunk.size), dtype))
                for (rank, chunk), count in zip(like, counts, strict=True)
                for dtype in (np.int32, chunk.values.dtype)
            ],
        )
        return [
            SparseChunk(size=chunk.size, places=arrays[2 * i], values=arrays[2 * i + 1])
            for i, (_, chunk) in enumerate(like)
        ]

    def _arrays(
        self, send: Sequence[tuple[int, Array]], receive: Sequence[tuple[int, Array]]
    ) -> Exchanges[list[Array]]:
        sides: list[dict[int, list[Tensor]]] = [defaultdict(list), defaultdict(list)]
        for side, pairs in zip(sides, (send, receive), strict=True):
            for rank, array in pairs:
                side[rank].append(torch.from_numpy(array))
        yield from exchange_into(self._transport, *sides)
        return [array for _, array in receive]


def _divide(chunk: Any, count: int) -> Any:
    if isinstance(chunk, SparseChunk):
        return SparseChunk(
            size=chunk.size, places=chunk.places, values=_divide(chunk.values, count)
        )
    return (chunk / count).astype(np.float32)
