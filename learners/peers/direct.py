"""The direct all-reduce: each aggregator applies the rule to one chunk of all gradients.

    gradient chunks -> their aggregators -> rule -> update chunks -> all ranks -> confirmation

A rule that compares whole gradients first gets the sum of the chunks' Gram matrices. Their number
is fixed, so a result depends only on the gradients and their order. The update is therefore bitwise
independent of the number of aggregators.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from learners.peers.agreement import AllGather, confirm, own_losses, quorum_reason
from learners.peers.chunks import Chunk, ChunkAggregator, bucket_ranges, is_finite, split
from learners.peers.equivocation import Equivocator
from learners.peers.reduction import Compute, Reduction
from learners.peers.robust.gram_sum import sum_grams
from learners.peers.robust.momentum import Momentum
from learners.peers.transport import ExchangeFailed, Exchanges, Messages, Transport, complete
from learners.reducers.gram_rules import fit_rule
from learners.reducers.mixing import reduce_tolerance
from learners.reducers.reducer import DETECTED_IN_GRAM
from learners.reducers.rules import Mean
from workflow.arrays.digests import digest_of
from workflow.averaging.blocks import Block, Claim, ClaimKind, Contribution, StepReport
from workflow.averaging.traits import RuleTraits
from workflow.protocols import Rule
from workflow.types import Array

Rows = Mapping[Chunk, Sequence[Tensor]]  # that range of every gradient
Owners = tuple[int, ...]


class Finding(NamedTuple):
    """What an aggregator found in its chunks."""

    unusable: frozenset[int]  # positions of gradients
    failure: str = ""  # of the rule

    def merge(self, other: Finding) -> Finding:
        """Return the finding in both chunks."""
        return Finding(self.unusable | other.unusable, self.failure or other.failure)


NO_FINDING = Finding(frozenset())


class DirectAllReduce(Reduction):
    """Aggregates gradients of `size` values, of which the first `parameters` are derivatives.

    Args:
        transport: The connections to the group.
        rule: Aggregation rule. If it is coordinate-wise, each aggregator sends one chunk.
        size: Values per gradient.
        parameters: See `bucket_ranges`.
        voting: Whether to compare digests of the gradients.
        buffers: How many of the last values are changes of buffers.
        gram_chunks: The number of chunks for any other rule. Several need a `GramRule`.
        momentum: `reducer.momentum`. Its state is in `residuals`.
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
        gram_chunks: int = 1,
        momentum: float = 0.0,
    ) -> None:
        super().__init__()
        self._transport = transport
        self._rank = transport.group.rank
        self._configured = rule
        self._voting = voting
        self._size = size
        self._buffers = buffers
        self._gram_chunks = max(1, gram_chunks)
        self._gram: Array | None = None  # of the current step, if the rule needs it
        self._momentum = Momentum(momentum, parameters) if momentum else None
        overlap = transport.overlaps and RuleTraits.of(rule).by_column and not momentum
        self._ranges = self._buckets_of(overlap, parameters)
        self._results = transport.allocate(size)  # peers read it while the optimizer uses _update
        self._update = transport.allocate(size)
        self._inbox: dict[tuple[int, int], Tensor] = {}  # by gradient position and first value
        self._buckets: list[list[Chunk]] = []
        self._apply = ChunkAggregator()
        self._all_gather = AllGather(transport)
        self._rejected: Sequence[str] = ()  # in the previous step
        self.overlaps = len(self._ranges) > 1
        self.corrupt_replicas = False  # `corrupt` also changes the chunks that it does not send
        self.equivocator: Equivocator | None = None  # simulates an attack

    def prepare(self, block: Block) -> None:
        """Assign the chunks for a block."""
        self._block = block
        self._rule = block.rule or self._configured
        self._traced = self._voting or block.traced
        self._by_column = RuleTraits.of(self._rule).by_column
        self._sums_grams = self._gram_chunks > 1 and not self._by_column
        # A sender could change its shared memory between two passes over a chunk.
        self._copies_rows = self._traced or self._sums_grams
        pairs = [pair for pair in block.disputes if self._rank in pair]
        self._ignored = {rank for pair in pairs for rank in pair} - {self._rank}
        buckets = [self._split(first, last, block) for first, last in self._ranges]
        buckets = [chunks for chunks in buckets if chunks]
        if buckets != self._buckets:
            self._buckets = buckets
            self._inbox = {}
        self._chunks: dict[Owners, list[Chunk]] = defaultdict(list)
        for chunks in buckets:
            for chunk in chunks:
                self._chunks[chunk.owners].append(chunk)

    def _buckets_of(self, overlap: bool, parameters: int) -> list[tuple[int, int]]:
        return bucket_ranges(self._size, parameters) if overlap else [(0, self._size)]

    def _split(self, first: int, last: int, block: Block) -> list[Chunk]:
        count = len(block.aggregators) if self._by_column else self._gram_chunks
        return split(first, last, block, count)

    def _buffers_in(self, chunk: Chunk) -> int:
        """Return how many of a chunk's last values are changes of buffers."""
        first_buffer = self._size - self._buffers
        return max(0, chunk.last - max(chunk.first, first_buffer))

    def step(self, step: int, compute: Compute, report: StepReport) -> Exchanges[Tensor | None]:
        mine = self._buffers_for(self._block.steps[step], self._transport, self._size)
        self.begin(step, self._block.steps[step], {one.name: out for one, out in mine})
        for gradient, out in mine:
            # Buckets can leave only once they are complete in all of this rank's gradients.
            compute(gradient, out, self.ready if self.overlaps and out is mine[-1][1] else None)
        began = time.perf_counter()
        update = yield from self.run(report, spare=mine[0][1] if mine else None)
        report.busy_s = time.perf_counter() - began
        return update

    def begin(self, step: int, inputs: Sequence[Contribution], own: Mapping[str, Tensor]) -> None:
        """Start a step. `own` has the buffers for this rank's gradients, by name."""
        self._step = step
        self._inputs = inputs
        self._own = own
        self._started: list[Callable[[], Messages]] = []

    def ready(self, first: int, last: int) -> None:
        """Start sending the next buckets, as far as they lie in a completed range of values."""
        for chunks in self._buckets[len(self._started) :]:
            if chunks[0].first < first or chunks[-1].last > last:
                return
            self._started.append(self._scatter(chunks))

    def run(self, report: StepReport, spare: Tensor | None = None) -> Exchanges[Tensor | None]:
        """Return the update (size,), or None if the step is skipped.

        The aggregators leave out the gradients that were unusable in the previous step, and report
        those that are unusable now. Only if these differ do they aggregate a second time.

        Args:
            report: Receives the step's metrics.
            spare: One of the rank's gradient buffers, which may be overwritten with the update.

        Raises:
            StepRefused: See `StepChecker.check`.
        """
        inputs = self._inputs
        squares = None if self._shares_norms() else self.checker.own_squares(inputs, self._own)
        if self._momentum is not None:  # only now, as a suspect gradient is computed again alone
            self._momentum.add(self._own, self.residuals)
        self.ready(0, self._size)
        checksum = float(self.checker.checksum())
        yield
        rows = self._receive()
        claims = yield from self._sum_grams(rows)

        left_out = frozenset(i for i, c in enumerate(inputs) if c.name in self._rejected)
        rounds = []
        for is_last_round in (False, True):
            own = self._aggregate(rows, left_out, report)
            shares = self._shares_of_norms(left_out, report) if squares is None else squares
            announced, received, figures = yield from self._gather(own, [*shares, checksum], report)
            rounds.append(announced)
            unusable = frozenset(i for finding in announced.values() for i in finding.unusable)
            if is_last_round or unusable == left_out:
                break
            left_out = unusable
        self._rejected = report.rejected = tuple(inputs[i].name for i in sorted(left_out))
        report.skipped = quorum_reason(len(inputs) - len(left_out), self._block.quorum)
        if not report.skipped and any(finding.failure for finding in announced.values()):
            failures = (finding.failure for finding in own.values() if finding.failure)
            report.skipped = next(failures, "rule")

        if self._traced:  # before the update may overwrite a gradient
            claims |= self._gradient_claims(rows) | self._finding_claims(rounds)
        update = None if report.skipped else self._assemble(received, spare)
        if self._traced or self._block.replicas > 1:
            claims |= self._update_claims(update, announced | own)
            yield from confirm(self._all_gather, claims, self._ignored)
        self._check(figures, left_out, report)
        if self._momentum is not None:
            self.residuals |= self._momentum.residuals(update, report.rejected)
        return update

    def _shares_norms(self) -> bool:
        """Return whether the aggregators state the norms, which saves a pass over each gradient.

        They do only if they are trusted, since they could otherwise get a sound learner blamed.
        """
        return type(self._rule) is Mean and self._block.replicas == 1 and not self._traced

    def _shares_of_norms(self, left_out: frozenset[int], report: StepReport) -> list[float]:
        """Return the squared norm of each gradient within this rank's chunks."""
        shares = np.zeros(len(self._inputs))
        if report.gram is not None:
            shares[[i for i in range(len(shares)) if i not in left_out]] = report.gram.diagonal()[
                :-1
            ]
        return [*shares]

    def _check(self, figures: Array, left_out: frozenset[int], report: StepReport) -> None:
        """Check the step, given each rank's squared norms followed by its checksum."""
        if self._shares_norms():
            squares = figures[:, :-1].sum(axis=0)
            squares[[*left_out]] = math.nan
        else:
            squares = np.array([figures[c.ranks[0], i] for i, c in enumerate(self._inputs)])
        self.checker.check(
            self._step,
            self._inputs,
            report,
            checksums=figures[:, -1].tolist(),
            losses=report.totals,
            squares=squares.tolist(),
        )

    def _assemble(self, received: Messages, spare: Tensor | None) -> Tensor:
        """Join this rank's results and the received ones to the update."""
        # A transport that overlaps has written to `_update`, which makes these copies free.
        update = self._update if spare is None or self._transport.overlaps else spare
        for owners, chunks in self._chunks.items():
            for i, chunk in enumerate(chunks):
                if self._rank in owners:
                    chunk.of(update).copy_(chunk.of(self._results))
                else:
                    chunk.of(update).copy_(received[owners[0]][i])
        return update

    def finish(self, report: StepReport) -> Tensor:
        """Like `run`, blocking. Raises ExchangeFailed if the step is skipped."""
        update = complete(self.run(report))
        if update is None:
            raise ExchangeFailed(report.skipped)
        return update

    # ------------------------------------------------------------ gradients

    def _scatter(self, chunks: Sequence[Chunk]) -> Callable[[], Messages]:
        """Start sending a bucket of each gradient to the aggregators that have not computed it."""
        send: dict[int, list[Tensor]] = defaultdict(list)
        receive: dict[int, list[Tensor]] = defaultdict(list)
        for chunk in chunks:
            for i, gradient in enumerate(self._inputs):
                sender = gradient.ranks[0]
                if self._rank == sender:
                    for owner in set(chunk.owners) - set(gradient.ranks):
                        send[owner].append(self._outgoing(gradient.name, chunk, owner))
                elif self._rank in chunk.owners and self._rank not in gradient.ranks:
                    receive[sender].append(self._buffer(i, chunk))
        return self._transport.start(send, receive)

    def _outgoing(self, name: str, chunk: Chunk, owner: int) -> Tensor:
        if self.equivocator is None:
            return chunk.of(self._own[name])
        peers = {rank for owners in self._chunks for rank in owners} - {self._rank}
        return self.equivocator.chunk_for(owner, peers, chunk, self._own[name], self._step)

    def _buffer(self, i: int, chunk: Chunk) -> Tensor:
        """Return the buffer that receives a chunk of gradient `i`."""
        like = chunk.of(self._update)
        if not (self._transport.overlaps or self._copies_rows):
            return like  # only its size is used
        if (i, chunk.first) not in self._inbox:
            self._inbox[i, chunk.first] = torch.empty_like(like)
        return self._inbox[i, chunk.first]

    def _receive(self) -> Rows:
        """Wait for all buckets, and return the chunks that this rank aggregates."""
        rows = {}
        for chunks, wait in zip(self._buckets, self._started, strict=True):
            received = {peer: list(tensors) for peer, tensors in wait().items()}
            for chunk in chunks:
                if self._rank in chunk.owners:
                    rows[chunk] = [self._row(chunk, i, received) for i in range(len(self._inputs))]
        return rows

    def _row(self, chunk: Chunk, i: int, received: Mapping[int, list[Tensor]]) -> Tensor:
        gradient = self._inputs[i]
        if self._rank in gradient.ranks:
            return chunk.of(self._own[gradient.name])
        row = received[gradient.ranks[0]].pop(0)
        return self._inbox[i, chunk.first].copy_(row) if self._copies_rows else row

    # ------------------------------------------------------------ the update

    def _sum_grams(self, rows: Rows) -> Exchanges[dict[Claim, str]]:
        """Set `_gram`, and return the digests that confirm it."""
        self._gram = None
        if not self._sums_grams:
            return {}
        (chunks,) = self._buckets
        self._gram, claims = yield from sum_grams(
            self._all_gather, chunks, rows, rank=self._rank, gradients=len(self._inputs)
        )
        return claims

    def _aggregate(
        self, rows: Rows, left_out: frozenset[int], report: StepReport
    ) -> dict[Owners, Finding]:
        """Write this rank's chunks to `_results`. Their sender also measures inner products."""
        used = [i for i in range(len(self._inputs)) if i not in left_out]
        rule = self._rule_for(used) if rows else self._rule
        findings: dict[Owners, Finding] = {}
        report.gram = None
        for chunk, all_rows in rows.items():
            finding, products = self._aggregate_chunk(rule, chunk, all_rows, used, left_out)
            if products is not None and self._rank == chunk.owners[0]:
                report.gram = products if report.gram is None else report.gram + products
            findings[chunk.owners] = findings.get(chunk.owners, NO_FINDING).merge(finding)
        return findings

    def _aggregate_chunk(
        self,
        rule: Rule,
        chunk: Chunk,
        rows: Sequence[Tensor],
        used: Sequence[int],
        left_out: frozenset[int],
    ) -> tuple[Finding, Array | None]:
        """Return the finding in one chunk, and its inner products if it has a result."""
        # With these rules, a non-finite row shows while it is aggregated, which saves a pass.
        unchecked = used if isinstance(rule, DETECTED_IN_GRAM) else []
        unusable = {i for i, row in enumerate(rows) if i not in unchecked and not is_finite(row)}
        products = None
        failure = ""
        if len(used) >= self._block.quorum and unusable <= left_out:
            try:
                products = self._reduce(rule, [rows[i] for i in used], chunk)
            except ValueError as e:  # plug-ins may raise a plain ValueError
                failure = f"rule: {e}"
        if products is None:
            unusable.update(i for i in unchecked if not is_finite(rows[i]))
        if not failure and not unusable <= left_out:
            failure = "rule: a gradient changed"
        return Finding(frozenset(unusable), failure), products

    def _rule_for(self, used: Sequence[int]) -> Rule:
        """Return the rule for chunks of these gradients. Any error shows when it is called."""
        rule: Rule = reduce_tolerance(self._rule, len(self._inputs) - len(used))
        if self._gram is None or not used:
            return rule
        try:
            with np.errstate(all="ignore"):  # the matrix is not confirmed yet
                return fit_rule(rule, self._gram[np.ix_(used, used)])
        except ValueError as e:
            return partial(_fail, e)

    def _reduce(self, rule: Rule, rows: Sequence[Tensor], chunk: Chunk) -> Array:
        out = chunk.of(self._results)
        sends = self._rank == chunk.owners[0]
        with np.errstate(invalid="ignore", over="ignore"):
            buffers = self._buffers_in(chunk) if self._buffers else None
            products = self._apply(rule, rows, out, buffers=buffers, measure=sends)
        self._attack(chunk)
        return products

    def _attack(self, chunk: Chunk) -> None:
        if self.corrupt is not None and (self.corrupt_replicas or self._rank == chunk.owners[0]):
            out = chunk.of(self._results)
            out.copy_(torch.tensor(self.corrupt(out.numpy(), self._step)))

    def _gather(
        self, own: Mapping[Owners, Finding], figures: Sequence[float], report: StepReport
    ) -> Exchanges[tuple[dict[Owners, Finding], Messages, Array]]:
        """Exchange results and losses. Return the senders' findings and chunks, and all figures."""
        send = {}
        receive = {}
        count = len(self._inputs)
        header = np.zeros(2 * count + 1)  # losses, unusable gradients, failure
        header[:count] = own_losses(self._inputs, report)
        for owners, chunks in self._chunks.items():
            if self._rank == owners[0]:
                header[[count + i for i in own[owners].unusable]] = 1
                header[-1] = bool(own[owners].failure)
                peers = set(range(self._transport.group.size)) - set(owners)
                results = [chunk.of(self._results) for chunk in chunks]
                send = dict.fromkeys(peers, results)
            elif self._rank not in owners:
                receive[owners[0]] = [chunk.of(self._update) for chunk in chunks]
        table, received = yield from self._all_gather(np.append(header, figures), send, receive)
        headers = table[:, : len(header)].tolist()
        report.totals = [headers[gradient.ranks[0]][i] for i, gradient in enumerate(self._inputs)]
        found = {}
        for owners in self._chunks:
            *flags, failed = headers[owners[0]][count:]
            unusable = frozenset(i for i, flag in enumerate(flags) if flag)
            found[owners] = Finding(unusable, "rule" if failed else "")
        return found, received, table[:, len(header) :]

    # ------------------------------------------------------------ confirmation

    def _gradient_claims(self, rows: Rows) -> dict[Claim, str]:
        """Hash the gradients that this rank computed, and the chunks of them that it received."""
        claims = {}
        for i, gradient in enumerate(self._inputs):
            if gradient.digest:  # it was checked when it was loaded
                continue
            for owners, chunks in self._chunks.items():
                digest = ""
                if gradient.name in self._own:
                    digest = _hash([chunk.of(self._own[gradient.name]) for chunk in chunks])
                elif self._rank in owners:
                    digest = _hash([rows[chunk][i] for chunk in chunks])
                claims[Claim(ClaimKind.GRADIENT, owners, i)] = digest
        return claims

    def _finding_claims(self, rounds: Sequence[Mapping[Owners, Finding]]) -> dict[Claim, str]:
        """Hash the findings as their senders announced them."""
        return {
            Claim(ClaimKind.FINDINGS, owners): _hash(
                [], " ".join(_describe(found[owners]) for found in rounds)
            )
            for owners in self._chunks
        }

    def _update_claims(
        self, update: Tensor | None, findings: Mapping[Owners, Finding]
    ) -> dict[Claim, str]:
        """Hash the findings too, so that no aggregator can have a sound gradient left out."""
        return {
            Claim(ClaimKind.UPDATE, owners): _hash(
                [] if update is None else [chunk.of(update) for chunk in chunks],
                _describe(findings[owners]),
            )
            for owners, chunks in self._chunks.items()
        }


def _fail(error: ValueError, gradients: Array) -> Array:
    raise error


def _describe(finding: Finding) -> str:
    return f"{sorted(finding.unusable)} {bool(finding.failure)}"


def _hash(tensors: Sequence[Tensor], label: str = "") -> str:
    return digest_of({str(i): tensor.numpy() for i, tensor in enumerate(tensors)}, label=label)
