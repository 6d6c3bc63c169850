"""Average gradients along a ring, grid or mesh schedule, with optional compression.

    gradients -> their summands -> sums of chunks -> division -> all members -> any learners

Partial sums travel in float64. They are exact while a coordinate's values are within a factor of a
million of each other, so the mean is then independent of the schedule and of the number of members.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from learners.peers.agreement import AllGather, confirm, own_losses, quorum_reason
from learners.peers.reduction import Compute, Reduction
from learners.peers.transport import Exchanges, Transport, exchange_into
from learners.reducers.compression import SparseChunk, add_chunks, sparsify, split_chunks, to_dense
from learners.reducers.mixing import euclidean_norm
from workflow.averaging.blocks import Block, Claim, ClaimKind, Contribution, StepReport, Summand
from workflow.averaging.plans import AllReducePlan, Hop, Replica, after_round
from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import Compression
from workflow.data.types import Array

NO_CELL = -1  # of a learner that leaves the sums to reducers


class Round(NamedTuple):
    """One round of the schedule, as one rank sees it."""

    legs: int  # links on the longest path; every rank takes part in so many exchanges
    hops: Sequence[Hop]  # those that start, pass or end at this rank


class ScheduledAllReduce(Reduction):
    """Runs one rank's share of a plan, whose members are the last ranks of the group, in order.

    If they are reducers, the learners send them their gradients and receive the update.

    Args:
        transport: The connections to the group.
        plan: The schedule.
        size: Values per gradient.
        compression: Sparsifies each summand.
        replicas: Groups of reducers that each run their own plan in place of `plan`. All ranks
            then compare digests of the update.
    """

    def __init__(
        self,
        transport: Transport,
        plan: AllReducePlan,
        *,
        size: int,
        compression: Compression | None,
        replicas: Sequence[Replica] = (),
    ) -> None:
        super().__init__()
        self._transport = transport
        self._size = size
        self._compression = compression
        self._all_gather = AllGather(transport)
        self._rank = transport.group.rank
        self._replicas = replicas

        last_ranks = range(transport.group.size - len(plan.members), transport.group.size)
        groups = replicas or [Replica(plan, tuple(last_ranks))]
        self._first_member = min(rank for group in groups for rank in group.ranks)
        own = next((group for group in groups if self._rank in group.ranks), groups[0])
        self._pieces = own.plan.pieces
        self._rank_of = dict(zip(own.plan.members, own.ranks, strict=True))  # by cell
        cell_of = dict(zip(own.ranks, own.plan.members, strict=True))
        self._cell = cell_of.get(self._rank, NO_CELL)

        rounds = _rounds_of(self._cell, own.plan, [group.plan for group in groups])
        adding = [i + 1 for i, hops in enumerate(own.plan.rounds) if any(hop.adds for hop in hops)]
        summing = max(adding, default=0)
        self._summing_rounds = rounds[:summing]
        self._distributing_rounds = rounds[summing:]  # these carry finished chunks, in float32

    def step(self, step: int, compute: Compute, report: StepReport) -> Exchanges[Tensor | None]:
        mine = self._buffers_for(self._block.steps[step], self._transport, self._size)
        for gradient, out in mine:
            compute(gradient, out, None)
        own, began = {one.name: out for one, out in mine}, time.perf_counter()
        carried = {} if self.carried is None else self.carried
        update = yield from self.run(self._block, step, own, carried, report)
        report.busy_s = time.perf_counter() - began
        return update

    def run(
        self,
        block: Block,
        step: int,
        own: Mapping[str, Tensor],
        carried: dict[str, Any],
        report: StepReport,
    ) -> Exchanges[Tensor | None]:
        """Return the mean (size,) of the finite gradients, or None if the step is skipped.

        Args:
            block: The block that the step belongs to.
            step: Training step.
            own: This rank's gradients (size,), by name.
            carried: The residuals of compression by `Summand.key`, which this updates.
            report: Receives the step's metrics.
        """
        inputs = block.steps[step]
        summands = block.summands(inputs, self._replicas)
        gradients = yield from self._collect(step, inputs, summands, own, report)
        used = len(inputs) - len(report.rejected)
        report.skipped = quorum_reason(used, block.quorum)
        if report.skipped:
            return None

        total = self._add_own_summands(step, summands, gradients, carried, report)
        pieces = yield from self._run(self._summing_rounds, self._split(total))
        pieces = [_divide(piece, used) for piece in pieces]
        pieces = yield from self._run(self._distributing_rounds, pieces)
        dense = [to_dense(piece) if isinstance(piece, SparseChunk) else piece for piece in pieces]
        update = np.concatenate(dense, dtype=np.float32)
        if self.corrupt is not None:
            update = np.array(self.corrupt(update, step), np.float32)

        update = yield from self._distribute(update)
        if self._replicas:
            claim = Claim(ClaimKind.UPDATE, self._replicas[0].ranks[:1])
            yield from confirm(self._all_gather, {claim: digest_of({"values": update})})
        report.metrics["norm"] = self._norm(update)
        return torch.from_numpy(update)

    def _norm(self, values: Array) -> float:
        end = len(values) - self.checker.buffers
        return euclidean_norm(values[:end]) if np.isfinite(values[end:]).all() else math.nan

    # ------------------------------------------------------------ before and after the schedule

    def _collect(
        self,
        step: int,
        inputs: Sequence[Contribution],
        summands: Sequence[Summand],
        own: Mapping[str, Tensor],
        report: StepReport,
    ) -> Exchanges[dict[str, Array]]:
        """Agree on the finite gradients, and return those that this rank adds up, by name."""
        send: dict[int, list[Tensor]] = defaultdict(list)
        receive: dict[int, list[Tensor]] = defaultdict(list)
        expected: dict[int, list[str]] = defaultdict(list)
        for summand in summands:
            for gradient in summand.inputs:
                sender = gradient.ranks[0]
                if summand.rank in gradient.ranks:
                    continue
                if self._rank == sender:
                    send[summand.rank].append(own[gradient.name])
                elif self._rank == summand.rank:
                    receive[sender].append(torch.empty(self._size))
                    expected[sender].append(gradient.name)

        gradients = {name: values.numpy() for name, values in own.items()}
        norms = [self._norm(gradients[c.name]) if c.name in own else 0.0 for c in inputs]
        header = np.array([*own_losses(inputs, report), *norms, float(self.checker.checksum())])
        headers, received = yield from self._all_gather(header, send, receive)
        _read_headers(inputs, headers, report)
        stated = [report.metrics["norms"].get(gradient.name, math.nan) for gradient in inputs]
        self.checker.check(
            step,
            inputs,
            report,
            checksums=headers[:, -1].tolist(),
            losses=report.totals,
            squares=[norm * norm for norm in stated],
        )
        for sender, names in expected.items():
            arrays = [tensor.numpy() for tensor in received[sender]]
            gradients.update(zip(names, arrays, strict=True))
        return gradients

    def _add_own_summands(
        self,
        step: int,
        summands: Sequence[Summand],
        gradients: Mapping[str, Array],
        carried: dict[str, Any],
        report: StepReport,
    ) -> Array:
        """Return this rank's float64 input to the schedule: (size,), or empty without a cell."""
        total = np.zeros(0 if self._cell == NO_CELL else self._size)
        for summand in summands:
            if summand.rank != self._rank:
                continue
            addends = [gradients[c.name] for c in summand.inputs if c.name not in report.rejected]
            if addends and self._compression is not None:
                summed = np.asarray(np.sum(addends, axis=0, dtype=np.float64))
                residual = carried.get(summand.key, {})
                kept, density, residual = sparsify(self._compression, summed, residual, step=step)
                carried[summand.key] = residual
                report.metrics.setdefault("density", {})[summand.name] = density
                addends = [kept]
            for addend in addends:
                total += addend
        return total

    def _split(self, total: Array) -> list[Any]:
        if self._compression is None:
            return np.array_split(total, self._pieces)
        places = np.flatnonzero(total)
        return split_chunks(places, total[places], size=len(total), pieces=self._pieces)

    def _distribute(self, update: Array) -> Exchanges[Array]:
        """Send the update from the reducers, if there are any, to the learners."""
        learners = self._first_member
        if not learners:
            return update
        reducers = self._transport.group.size - learners
        if self._cell == NO_CELL:
            source = learners + self._rank % reducers
            buffer = np.empty(self._size, np.float32)
            yield from self._exchange_arrays([], [(source, buffer)])
            return buffer
        targets = range(self._rank - learners, learners, reducers)
        yield from self._exchange_arrays([(rank, update) for rank in targets], [])
        return update

    # ------------------------------------------------------------ the schedule

    def _run(self, rounds: Sequence[Round], pieces: list[Any]) -> Exchanges[list[Any]]:
        """Return this rank's chunks after some rounds."""
        for legs, hops in rounds:
            held = {hop: pieces[hop.piece] for hop in hops}
            for leg in range(legs):
                held |= yield from self._run_leg(leg, held)
            arrived = {hop: chunk for hop, chunk in held.items() if hop.way[-1] == self._cell}
            pieces = after_round(self._cell, pieces, arrived, lambda _, chunks: add_chunks(chunks))
        return pieces

    def _run_leg(self, leg: int, held: Mapping[Hop, Any]) -> Exchanges[dict[Hop, Any]]:
        """Move each chunk one link along its path, and return those that reach this rank."""
        send = []
        receive = {}
        for hop, chunk in held.items():
            if leg + 1 >= len(hop.way):
                continue
            source, target = hop.way[leg : leg + 2]
            if source == self._cell:
                send.append((self._rank_of[target], chunk))
            if target == self._cell:
                receive[hop] = (self._rank_of[source], chunk)
        chunks = yield from self._exchange_chunks(send, [*receive.values()])
        return dict(zip(receive, chunks, strict=True))

    def _exchange_chunks(
        self, send: Sequence[tuple[int, Any]], like: Sequence[tuple[int, Any]]
    ) -> Exchanges[Sequence[Any]]:
        """Send (rank, chunk) pairs, and return chunks of the given kinds from the given ranks."""
        if self._compression is not None:
            return (yield from self._exchange_sparse(send, like))
        buffers = [(rank, np.empty_like(chunk)) for rank, chunk in like]
        yield from self._exchange_arrays(send, buffers)
        return [buffer for _, buffer in buffers]

    def _exchange_sparse(
        self, send: Sequence[tuple[int, SparseChunk]], like: Sequence[tuple[int, SparseChunk]]
    ) -> Exchanges[list[SparseChunk]]:
        """Exchange the numbers of values first, since a receiver must know all sizes."""
        own_counts = [(rank, np.array([len(chunk.places)])) for rank, chunk in send]
        counts = [(rank, np.empty(1, np.int64)) for rank, _ in like]
        yield from self._exchange_arrays(own_counts, counts)

        outgoing = []
        for rank, chunk in send:
            outgoing += [(rank, chunk.places.astype(np.int32)), (rank, chunk.values)]
        incoming: list[tuple[int, Array]] = []
        chunks = []
        for (rank, chunk), (_, count) in zip(like, counts, strict=True):
            length = min(count[0], chunk.size)
            places = np.empty(length, np.int32)
            values = np.empty(length, chunk.values.dtype)
            incoming += [(rank, places), (rank, values)]
            chunks.append(SparseChunk(size=chunk.size, places=places, values=values))
        yield from self._exchange_arrays(outgoing, incoming)
        return chunks

    def _exchange_arrays(
        self, send: Sequence[tuple[int, Array]], receive: Sequence[tuple[int, Array]]
    ) -> Exchanges[None]:
        """Send and fill (rank, array) pairs."""
        yield from exchange_into(self._transport, _by_rank(send), _by_rank(receive))


def _rounds_of(cell: int, own: AllReducePlan, plans: Sequence[AllReducePlan]) -> list[Round]:
    """Return a cell's rounds, padded so that the ranks of all plans exchange equally often."""
    rounds = []
    for i in range(max(len(plan.rounds) for plan in plans)):
        all_hops = [hop for plan in plans if i < len(plan.rounds) for hop in plan.rounds[i]]
        own_hops = own.rounds[i] if i < len(own.rounds) else ()
        legs = max(len(hop.way) for hop in all_hops) - 1
        rounds.append(Round(legs, [hop for hop in own_hops if cell in hop.way]))
    return rounds


def _read_headers(inputs: Sequence[Contribution], headers: Array, report: StepReport) -> None:
    """Report the losses and norms (ranks, 2 * gradients + 1), and reject non-finite gradients."""
    report.totals = [float(headers[c.ranks[0], i]) for i, c in enumerate(inputs)]
    norms = {}
    for column, gradient in enumerate(inputs, len(inputs)):
        # Of the replicas that load a voted gradient, none can have it left out alone.
        stated = [float(headers[rank, column]) for rank in gradient.ranks]
        finite = [norm for norm in stated if math.isfinite(norm)]
        if finite:
            norms[gradient.name] = finite[0]
    report.rejected = tuple(c.name for c in inputs if c.name not in norms)
    report.metrics["norms"] = norms


def _by_rank(pairs: Sequence[tuple[int, Array]]) -> dict[int, list[Tensor]]:
    tensors = defaultdict(list)
    for rank, array in pairs:
        tensors[rank].append(torch.from_numpy(array))
    return tensors


def _divide(chunk: Any, count: int) -> Any:
    if isinstance(chunk, SparseChunk):
        values = _divide(chunk.values, count)
        return SparseChunk(size=chunk.size, places=chunk.places, values=values)
    return (chunk / count).astype(np.float32)
