"""The direct all-reduce: each aggregator applies the rule to one chunk of all gradients.

    gradient chunks -> their aggregators -> rule -> update chunks -> all ranks -> confirmation

The chunks stay on the transport's device. Only the confirmed update changes any state.

A rule that compares whole gradients first gets the sum of the chunks' Gram matrices. Their number
is fixed, so a result depends only on the gradients and their order. On CPUs, the update is
therefore bitwise independent of the number of aggregators.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial

import numpy as np
import torch
from torch import Tensor

from learners.peers.agreement import (
    AllGather,
    Disagreement,
    Mailbox,
    confirm,
    own_losses,
    quorum_reason,
)
from learners.peers.chunks import Chunk, bucket_ranges, split
from learners.peers.equivocation import Equivocator
from learners.peers.phases import confirmation
from learners.peers.phases.aggregation import (
    NO_FINDING,
    ChunkRows,
    Finding,
    Owners,
    RuleAggregator,
    Task,
    aggregate_mean,
)
from learners.peers.phases.gather import Gather
from learners.peers.phases.gram_sum import GramSum
from learners.peers.phases.headers import HeaderFormat, Headers
from learners.peers.phases.momentum import Momentum
from learners.peers.phases.scatter import Scatter
from learners.peers.reduction import Compute, Reduction
from learners.peers.step_checks import gradient_square
from learners.peers.transport import ExchangeFailed, Exchanges, Transport, complete
from learners.reducers.gram_rules import fit_rule
from learners.reducers.rules import Mean
from learners.reducers.tolerance import Tolerating, rule_for_remaining
from workflow.averaging.blocks import Block, Claim, Contribution, StepReport
from workflow.averaging.traits import RuleTraits
from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import Rule
from workflow.data.types import Array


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
        momentum: That of this rank's gradients, with `reducer.momentum`.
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
        momentum: Momentum | None = None,
    ) -> None:
        super().__init__()
        self._transport = transport
        self._rank = transport.group.rank
        self._configured = rule
        self._voting = voting
        self._size = size
        self._parameters = parameters
        self._buffers = buffers
        self._gram_chunks = max(1, gram_chunks)
        self._momentum = momentum
        self._results = transport.allocate(size)  # peers read it while the optimizer uses _update
        self._update = transport.allocate(size)
        self._all_gather = AllGather(transport)  # of the headers
        self._digests = AllGather(transport)
        self._gram_mailboxes = Mailbox(transport), Mailbox(transport)
        self._layout: object = None  # all that `_divide` depends on
        self._rejected: Sequence[str] = ()  # in the previous step
        self.overlaps = False
        self.corrupt_replicas = False  # `corrupt` also changes the chunks that it does not send
        self.equivocator: Equivocator | None = None  # simulates an attack

    def prepare(self, block: Block) -> None:
        """Assign the chunks for a block."""
        self._block = block
        self._rule = block.rule or self._configured
        self._traced = self._voting or block.traced
        self._traits = RuleTraits.of(self._rule)
        self._sums_grams = self._gram_chunks > 1 and not self._traits.by_column
        pairs = [pair for pair in block.disputes if self._rank in pair]
        self._ignored = {rank for pair in pairs for rank in pair} - {self._rank}
        layout = block.aggregators, block.replicas, block.chunk_owners, self._traced, self._traits
        if layout != self._layout:
            self._layout = layout
            self._divide(block)

    def _divide(self, block: Block) -> None:
        transport = self._transport
        buckets = [chunks for chunks in self._buckets(block) if chunks]
        self.overlaps = transport.overlaps and len(buckets) > 1
        self._chunks: dict[Owners, list[Chunk]] = defaultdict(list)
        for chunk in (chunk for chunks in buckets for chunk in chunks):
            self._chunks[chunk.owners].append(chunk)
        # A sender could change its shared memory between two passes over a chunk.
        needs_matrix = not (self._traits.by_column or self._is_exact())
        copies = self._traced or needs_matrix or transport.group.collective
        self._scatter = Scatter(transport, buckets, copies=copies)
        self._gather = Gather(
            transport,
            self._all_gather,
            buckets,
            results=self._results,
            update=self._update,
            relays=transport.group.collective and not self._traced,
        )
        self._gram_sum: GramSum | None = None

    def _buckets(self, block: Block) -> list[list[Chunk]]:
        """Return the chunks of each. A robust rule gets the same ones from every transport."""
        count = len(block.aggregators) if self._traits.by_column else self._gram_chunks
        is_divided = self._traits.by_column or self._sums_grams
        ranges = [(0, self._size)]
        if is_divided and (self._transport.overlaps or not self._traits.of_sums):
            ranges = bucket_ranges(self._size, self._parameters, count)
        return [split(first, last, block, count) for first, last in ranges]

    def _buffers_in(self, chunk: Chunk) -> int:
        """Return how many of a chunk's last values are changes of buffers."""
        return chunk.values_from(self._size - self._buffers)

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
        self._squares: dict[str, list[Tensor]] = defaultdict(list)  # of each bucket
        self._scatter.begin(inputs, own, None if self.equivocator is None else self._forge)

    def ready(self, first: int, last: int) -> None:
        """Start sending the next buckets, as far as they lie in a completed range of values."""
        for chunks in self._scatter.unsent():
            bucket = Chunk(chunks[0].first, chunks[-1].last, ())
            if bucket.first < first or bucket.last > last:
                return
            for name, gradient in self._own.items():
                if self.checker.checks.gradients and not self._shares_norms():
                    square = gradient_square(bucket.of(gradient), self._buffers_in(bucket))
                    self._squares[name].append(square)
                if self._momentum is not None:  # only now: a suspect gradient is repeated alone
                    self._momentum.add(name, gradient, bucket.first, bucket.last)
            self._scatter.send_next()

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
        self.ready(0, self._size)
        checksum = float(self.checker.checksum())
        yield
        rows = self._scatter.rows()
        yield from self._inspect(rows)

        left_out = frozenset(i for i, c in enumerate(inputs) if c.name in self._rejected)
        self._announced: list[Mapping[Owners, Finding]] = []  # in each round
        for is_last_round in (False, True):
            own = self._aggregate(rows, left_out, report)
            headers = yield from self._publish(own, checksum, left_out, report)
            self._announced.append(headers.findings)
            unusable = frozenset(i for found in headers.findings.values() for i in found.unusable)
            if is_last_round or unusable == left_out:
                break
            left_out = unusable
        self._rejected = report.rejected = tuple(inputs[i].name for i in sorted(left_out))
        report.skipped = quorum_reason(len(inputs) - len(left_out), self._block.quorum)
        if not report.skipped and any(finding.failure for finding in headers.findings.values()):
            failures = (finding.failure for finding in own.values() if finding.failure)
            report.skipped = next(failures, "rule")

        ballots = self._gradient_claims(rows) if self._voting else {}
        keeps_gradient = self._momentum is not None or (self._traced and not self._voting)
        update = (
            None if report.skipped else self._gather.assemble(None if keeps_gradient else spare)
        )
        if self._traced or self._block.replicas > 1 or self._transport.group.collective:
            yield from self._confirm(update, rows, ballots, self._verdicts(update, own))
        self._check(headers, left_out, report)
        if self._momentum is not None:
            derivatives = None if update is None else update[: self._parameters]
            self._momentum.advance(self._own, derivatives, report.rejected, learners=len(inputs))
        return update

    def finish(self, report: StepReport) -> Tensor:
        """Like `run`, blocking. Raises ExchangeFailed if the step is skipped."""
        update = complete(self.run(report))
        if update is None:
            raise ExchangeFailed(report.skipped)
        return update

    def _forge(self, owner: int, chunk: Chunk, gradient: Tensor) -> Tensor:
        assert self.equivocator is not None
        peers = {rank for owners in self._chunks for rank in owners} - {self._rank}
        return self.equivocator.chunk_for(owner, peers, chunk, gradient, self._step)

    # ------------------------------------------------------------ aggregation

    def _inspect(self, rows: ChunkRows) -> Exchanges[None]:
        """Measure the rows for a robust rule, and sum their Gram matrices if it needs them."""
        self._aggregator: RuleAggregator | None = None
        self._gram: Array | None = None
        if self._is_exact():
            return
        stripes = self._scatter.stripes(rows)
        self._aggregator = RuleAggregator(stripes, self._rank, with_grams=self._sums_grams)
        if not self._sums_grams:
            return
        if self._gram_sum is None or self._gram_sum.gradients != len(self._inputs):
            by_index = {c.index: owners for owners, some in self._chunks.items() for c in some}
            self._gram_sum = GramSum(
                self._transport,
                self._gram_mailboxes,
                by_index,
                self._block.aggregators,
                len(self._inputs),
            )
        self._gram = yield from self._gram_sum(self._aggregator.grams)

    def _is_exact(self) -> bool:
        """Return whether the aggregators work on the host, and must all get the same bits."""
        return isinstance(self._rule, Mean)

    def _aggregate(
        self, rows: ChunkRows, left_out: frozenset[int], report: StepReport
    ) -> dict[Owners, Finding]:
        """Write this rank's chunks to `_results`. Their sender also measures inner products."""
        used = [i for i in range(len(self._inputs)) if i not in left_out]
        protects = self._buffers and (self._is_exact() or not self._traits.by_column)
        task = Task(
            rule=self._rule_for(used) if rows else self._rule,
            used=used,
            quorum=self._block.quorum,
            results=self._results,
            first_buffer=self._size - self._buffers if protects else None,
        )
        if self._aggregator is None:
            findings, report.gram = aggregate_mean(rows, task, self._rank)
        else:
            findings, report.gram = self._aggregator(task)
        for chunk in rows if len(used) >= task.quorum else ():
            if not findings[chunk.owners].failure:
                self._attack(chunk)
        return findings

    def _rule_for(self, used: Sequence[int]) -> Rule:
        """Return the rule for chunks of these gradients. Any error shows when it is called."""
        gone = len(self._inputs) - len(used)
        rule = rule_for_remaining(self._rule, remaining=len(used), gone=gone)
        if not used:
            return rule
        try:
            if self._gram is not None:
                with np.errstate(all="ignore"):  # the matrix is not confirmed yet
                    return fit_rule(rule, _among(self._gram, used))
            if isinstance(rule, Tolerating) and rule.by_column:  # it only counts the gradients
                return rule.for_gram(np.empty((len(used), len(used))))
        except ValueError as e:
            return partial(_fail, e)
        return rule

    def _attack(self, chunk: Chunk) -> None:
        if self.corrupt is not None and (self.corrupt_replicas or self._rank == chunk.owners[0]):
            out = chunk.of(self._results)
            out.copy_(torch.tensor(self.corrupt(out.cpu().numpy(), self._step)))

    # ------------------------------------------------------------ results and headers

    def _shares_norms(self) -> bool:
        """Return whether the aggregators state the norms, which saves a pass over each gradient.

        They do only if they are trusted, since they could otherwise get a sound learner blamed.
        """
        return type(self._rule) is Mean and self._block.replicas == 1 and not self._traced

    def _publish(
        self,
        own: Mapping[Owners, Finding],
        checksum: float,
        left_out: frozenset[int],
        report: StepReport,
    ) -> Exchanges[Headers]:
        """Exchange the results, and return what the ranks state beside them."""
        inputs = self._inputs
        used = [i for i in range(len(inputs)) if i not in left_out]
        shares = self._shares(used, report.gram)
        sent = [finding for owners, finding in own.items() if owners[0] == self._rank]
        squares = {name: float(torch.stack(some).sum()) for name, some in self._squares.items()}
        layout = HeaderFormat(inputs, len(shares))
        header = layout.pack(
            self._rank,
            checksum=checksum,
            losses=own_losses(inputs, report),
            squares=[squares.get(gradient.name, 0.0) for gradient in inputs],
            shares=shares,
            finding=sent[0] if sent else NO_FINDING,
        )
        headers = layout.unpack((yield from self._gather(header)), self._chunks)
        report.totals = headers.losses
        if self._gram is not None:  # all ranks have the whole matrix, so one reports it
            reports = self._rank == self._block.aggregators[0]
            report.gram = _with_update(self._gram, used, headers.shares) if reports else None
        return headers

    def _shares(self, used: Sequence[int], products: Array | None) -> Array:
        """Return this rank's part of the products with the update, or of the squared norms."""
        if self._gram is not None:
            return np.zeros(len(used) + 1) if products is None else products
        shares = np.zeros(len(self._inputs) if self._shares_norms() else 0)
        if self._shares_norms() and products is not None:
            shares[[*used]] = products.diagonal()[:-1]
        return shares

    def _check(self, headers: Headers, left_out: frozenset[int], report: StepReport) -> None:
        squares = headers.squares
        if self._shares_norms():
            squares = [
                math.nan if i in left_out else s for i, s in enumerate(headers.shares.tolist())
            ]
        self.checker.check(
            self._step,
            self._inputs,
            report,
            checksums=headers.checksums,
            losses=headers.losses,
            squares=squares,
        )

    # ------------------------------------------------------------ confirmation

    @cached_property
    def _checksum(self) -> confirmation.UpdateChecksum:
        transport = self._transport
        return confirmation.UpdateChecksum(transport.group.secret, self._size, transport.device)

    def _confirm(
        self,
        update: Tensor | None,
        rows: ChunkRows,
        ballots: Mapping[Claim, str],
        accepted: Mapping[Owners, bool],
    ) -> Exchanges[None]:
        """Compare one digest of the step with all ranks, and any digests of voted gradients."""
        agrees = all(accepted.values()) and (self._gram_sum is None or self._gram_sum.agrees())
        findings = [
            [(owners, confirmation.describe(one)) for owners, one in found.items() if any(one)]
            for found in self._announced
        ]
        summary = confirmation.summary_claims(
            None if update is None else self._checksum(update),
            None if self._gram is None else digest_of({"gram": self._gram}),
            findings,
            objector=None if agrees else self._rank,
        )
        try:
            yield from confirm(self._digests, {**ballots, **summary}, self._ignored)
        except Disagreement as e:
            if not self._traced:
                raise
            claims = {**summary, **(ballots if self._voting else self._gradient_claims(rows))}
            claims |= {} if self._gram_sum is None else self._gram_sum.claims()
            claims |= confirmation.finding_claims(self._chunks, self._announced)
            claims |= confirmation.update_claims(self._chunks, update, accepted)
            known = {claim: digest for claim, digest in claims.items() if digest}
            raise Disagreement(replace(e.fault, claims=known)) from None

    def _gradient_claims(self, rows: ChunkRows) -> dict[Claim, str]:
        return confirmation.gradient_claims(self._chunks, self._inputs, self._own, rows)

    def _verdicts(self, update: Tensor | None, own: Mapping[Owners, Finding]) -> dict[Owners, bool]:
        """Compare the findings too, so that no aggregator can have a sound gradient left out."""
        refused = set()
        if update is not None:
            checked = {owners: self._chunks[owners] for owners in own if owners[0] != self._rank}
            scales = {} if self._aggregator is None else self._aggregator.scales
            refused = confirmation.refused_results(checked, self._results, update, scales)
        announced = self._announced[-1]
        describe = confirmation.describe
        return {
            owners: owners not in refused and describe(finding) == describe(announced[owners])
            for owners, finding in own.items()
        }


def _fail(error: ValueError, gradients: Array) -> Array:
    raise error


def _among(gram: Array, used: Sequence[int]) -> Array:
    return gram if len(used) == len(gram) else gram[np.ix_(used, used)]


def _with_update(gram: Array, used: Sequence[int], products: Array) -> Array:
    """Return the Gram matrix of the used gradients and the update, given its last row."""
    whole = np.empty((len(products), len(products)))
    whole[:-1, :-1] = _among(gram, used)
    whole[-1] = whole[:, -1] = products
    return whole
