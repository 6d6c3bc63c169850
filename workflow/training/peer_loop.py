"""The training loop in which learners run blocks of steps and all-reduce among themselves.

    assign a block -> learners train -> compare their digests -> commit, or roll back

If a learner dies, the others repeat the block. After a non-finite gradient, the next blocks screen
for them. Any other fault, such as a contested vote or a stalled learner, is left to `TrainingLoop`:
the driver coordinates single steps for a while. Both give the same bits.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.aggregation.local import LocalAggregator
from workflow.averaging.blocks import (
    NOT_FINITE,
    Block,
    BlockReport,
    Contribution,
    StepReport,
    first_dispute,
)
from workflow.averaging.strategies import Averaging
from workflow.config.loader import Config
from workflow.protocols import Rule
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, RefList, actor_index
from workflow.training.batch_scheduler import PreparedStep
from workflow.training.loop import NON_FINITE, STORE_SHARE, TrainingLoop, TrainingStep
from workflow.training.peer_group import PeerGroup
from workflow.training.voting import LEAST_S, micro_batch_name

log = logging.getLogger(__name__)

BLOCK_S = 0.3  # a failure wastes at most one block
OVERHEAD = 0.02  # blocks are longer if saving the state would exceed this share of their time
MAX_STEPS = 64  # per block
MAX_BACKOFF = 256  # single steps after repeated rollbacks
SCREENED_STEPS = 1000  # after a gradient was not finite
BARRED_STEPS = 1000  # after a learner's shard of an update was disputed


@dataclass(kw_only=True)
class PendingBlock:
    """What the driver needs in order to commit a block."""

    block: Block
    names: Sequence[str]  # by rank
    deals: Mapping[int, Mapping[str, Any]]  # `vote/deal` events by step
    outputs: Sequence[Sequence[str]]  # keys of the aggregation state that each rank returns
    calls: list[ActorFuture] = field(default_factory=list)


class PeerTrainingLoop(TrainingLoop):
    """Runs training steps in blocks where possible. Other arguments are as for `TrainingLoop`."""

    reducers: LocalAggregator

    def __init__(
        self,
        driver: DriverContext,
        *,
        config: Config,
        rule: Rule,
        averaging: Averaging,
        **arguments: Any,
    ) -> None:
        super().__init__(driver, **arguments)
        self._config, self._rule = config, rule
        self._trusted = self._stand_in and self._voting is None
        self._group = PeerGroup(
            driver,
            self.team,
            config,
            averaging=averaging if self._trusted else None,
            failed=self._rolled_back,
        )
        self._length, self._step_s = 1, math.inf  # steps per block; duration of a step
        self._attempted = self._single_until = self._screen_until = 0  # steps
        self._rollbacks = 0  # since the last commit
        self._barred: dict[str, int] = {}  # the step from which a learner may aggregate again
        self._digest = ""  # of the weights after the last block

    def between_steps(self) -> bool:
        return super().between_steps() and self.settled()

    def settled(self) -> bool:
        return not self._group.busy()

    def watch(self) -> None:
        self._group.watch()
        super().watch()

    def avoid_interface(self, name: str) -> bool:
        """Take gradients off one of several interfaces, and return whether they are off it."""
        others = [interface for interface in self._group.interfaces if interface != name]
        if possible := bool(others) and name in self._config.cluster.interfaces:
            self._group.interfaces = others
        return possible

    def turn(self) -> None:
        """Start a block, or a single step if the learners cannot run one."""
        if not self.between_steps() or not self.team.begin():
            return
        self.feed.redraw_lost()
        self._prefetch()
        names = sorted(self.team.in_step(), key=actor_index)
        if not self._can_run_block(names):
            super().turn()
        elif prepared := self.feed.peek(self._block_length()):
            nodes = [self.team.members[name].node for name in names]
            if nodes != self._group.nodes or self._group.interfaces != self._group.connected_over:
                self._group.connect(nodes)
            elif not self._start_block(names, prepared):
                super().turn()

    # ------------------------------------------------------------ planning

    def _can_run_block(self, names: Sequence[str]) -> bool:
        if self.steps < self._single_until or len(names) < len(self.team.able()):
            return False  # a late learner needs each update sent to it
        if self._voting is None and not self._stand_in and len(names) < self._quorum:
            return False
        return self.reducers.initialised() and len(self._aggregators(names)) >= self._replicas()

    def _aggregators(self, names: Sequence[str]) -> tuple[int, ...]:
        distrusted = {n for n, until in self._barred.items() if self.steps < until}
        distrusted.update(self.excluded())
        return tuple(rank for rank, name in enumerate(names) if name not in distrusted)

    def _replicas(self) -> int:
        """Return one more than the number of Byzantine learners that the config tolerates."""
        if self._voting:
            return self._voting.evidence.left() + 1
        minority = (len(self.team.members) - 1) // 2
        tolerated: int = getattr(self._rule, "liars", getattr(self._rule, "trim", minority))
        return 1 if self._trusted else tolerated + 1

    def _next_multiple(self, every: int) -> int:
        return (self.steps // every + 1) * every

    def _next_checkpoint(self) -> int:
        due = self._next_multiple(self._config.learners.checkpoint_every)
        return min(due, self._config.limits.max_steps or due)

    def _block_length(self) -> int:
        """Divide the steps up to the next checkpoint, validation or injected fault evenly."""
        stop = min(
            self._next_checkpoint(),
            self._next_multiple(self._config.held_out.evaluate_every),
            *(fault.at_step for fault in self._config.faults if fault.at_step > self.steps),
        )
        left = max(1, stop - self.steps)
        return math.ceil(left / math.ceil(left / self._length))

    def _prefetch(self) -> None:
        """Have the next block's batches drawn during this one, without enlarging a checkpoint."""
        room = STORE_SHARE * self._config.cluster.object_store_mb * 2**20
        steps = min(2 * self._length, int(room / max(1, self.feed.step_bytes)))
        last = self._next_checkpoint() + self._config.replay.prepare - 1
        self.feed.look_ahead(self.steps, min(self.steps + steps, last))

    def _contributions(self, names: Sequence[str], prepared: PreparedStep) -> list[Contribution]:
        """Assign a step's micro-batches. Those of absent learners go to the least busy ones."""
        parts = self._deal(prepared.step)
        ranks = {name: rank for rank, name in enumerate(names)}
        load = Counter(ranks[name] for name in parts if name in ranks)
        found = []
        for part, name in sorted((p, n) for n, p in parts.items() if p in prepared.batches):
            if name not in ranks:
                ranks[name] = min(range(len(names)), key=load.__getitem__)
                load[ranks[name]] += 1
            found.append(Contribution(name, part, (ranks[name],)))
        return found

    def _assign(
        self, names: Sequence[str], prepared: Sequence[PreparedStep]
    ) -> tuple[dict[int, list[Contribution]], dict[int, Mapping[str, Any]]]:
        """Assign steps up to the first one that needs the driver; also return the vote groups."""
        steps: dict[int, list[Contribution]] = {}
        deals = {}
        for one in prepared:
            if self._voting is None:
                inputs = self._contributions(names, one)
            elif deal := self._voting.assign_ahead(one, self._digest):
                deals[one.step] = deal
                inputs = [
                    Contribution(micro_batch_name(part), part, tuple(map(names.index, group)))
                    for part, group in zip(deal["parts"], deal["groups"], strict=True)
                ]
            else:
                break
            moved = inputs != steps.get(prepared[0].step, inputs)
            if len(inputs) < self._quorum or (moved and self._config.reducer.compression):
                break  # residuals of compression stay on one learner during a block
            steps[one.step] = inputs
        return steps, deals

    def _start_block(self, names: Sequence[str], prepared: Sequence[PreparedStep]) -> bool:
        steps, deals = self._assign(names, prepared)
        if not steps:
            return False
        prompt = self._voting and not self._inbox.waits_for(self._group.nodes)  # none is validating
        straggler_s = max(LEAST_S, 10 * self._step_s) if prompt else math.inf
        block = Block(
            number=self._group.attempt + 1,
            steps=steps,
            aggregators=self._aggregators(names),
            replicas=self._replicas(),
            timeout_s=min(self._deadline_s, straggler_s),
            screen=self.steps < self._screen_until,
            quorum=self._quorum,
        )
        batches: list[list[Any]] = [[] for _ in names]
        for one, inputs in zip(prepared, steps.values(), strict=False):
            for _, part, ranks in inputs:
                for rank in ranks:
                    batches[rank].append(one.batches[part])
        arguments, outputs = [], []
        for rank in range(len(names)):
            parts = {part for _, part, ranks in steps[self.steps] if rank in ranks}
            state, keys = self.reducers.lend(parts, rank, len(names))
            given = [*state], RefList([*state.values()]), keys
            arguments.append((block, RefList(batches[rank]), *given))
            outputs.append(keys)
        if self.first_step_at is not None:
            self.waited_s += time.monotonic() - self._idle_since
        self._attempted, self._short_since = self.steps + len(steps), None
        pending = PendingBlock(block=block, names=names, deals=deals, outputs=outputs)
        pending.calls = self._group.call(
            "train",
            arguments,
            partial(self._finished, pending),
            payloads=[len(keys) for keys in outputs],
            extra_s=4 * len(steps) * min(self._step_s, self._deadline_s),
        )
        return True

    # ------------------------------------------------------------ results

    def _finished(self, pending: PendingBlock, reports: Sequence[BlockReport]) -> None:
        if why := self._disagreement(pending, reports):
            self._group.roll_back()
            self._rolled_back(why, False)
        else:
            self._commit(pending, reports)

    def _disagreement(self, pending: PendingBlock, reports: Sequence[BlockReport]) -> str:
        """Return why a block cannot be committed, or an empty string."""
        names = pending.names
        if any(len(report.steps) != len(pending.block.steps) for report in reports):
            return "a learner's report is incomplete"
        if len({tuple(step.rejected for step in report.steps) for report in reports}) > 1:
            return "the learners left out different gradients"
        dispute = first_dispute(dict(enumerate(reports)))
        if dispute is None:
            return "the weights differ" if len({r.weights for r in reports}) > 1 else ""
        claim, digests = dispute
        if not claim.is_update:
            return f"the votes on micro-batch {claim.part} of step {claim.step} differ"
        sender = names[claim.sender % len(names)]
        against = [names[r] for r, digest in digests.items() if digest != digests.get(claim.sender)]
        why = f"its shard of the update was contradicted by {', '.join(against)}"
        # The accusers may be the ones that lie, so its gradients are still used.
        self._barred[sender] = self.steps + BARRED_STEPS
        self.suspects[sender] = why
        self._journal.write("reduce/disputed", step=claim.step, learner=sender, by=against)
        return f"{sender}: {why}"

    def _rolled_back(self, why: str, died: bool) -> None:
        self._journal.write("reduce/rolled_back", step=self.steps, why=why)
        if why.endswith(NOT_FINITE) and not self._voting and self.steps >= self._screen_until:
            self._screen_until = self.steps + SCREENED_STEPS
        elif self._rollbacks or not died:
            self.feed.redraw_lost(suspected=True)
            backoff = min(MAX_BACKOFF, 2**self._rollbacks)
            self._single_until = max(self._attempted, self.steps + backoff)
        self._rollbacks += 1
        if self._rollbacks == 4:
            log.warning("Training is slowed by repeated rollbacks. The latest: %s", why)
        self._length, self._idle_since = 1, time.monotonic()

    def _commit(self, pending: PendingBlock, reports: Sequence[BlockReport]) -> None:
        clock, count = reports[0], len(pending.block.steps)
        began = time.time() - clock.total_s
        self.first_step_at = self.first_step_at or began + clock.steps[0].ended_s
        for i, step in enumerate(pending.block.steps):
            self._commit_step(pending, step, [report.steps[i] for report in reports], began)
        for keys, call in zip(pending.outputs, pending.calls, strict=True):
            self.reducers.carried.update(zip(keys, call.payloads, strict=True))
        self._digest = clock.weights
        self.team.advance(count, pending.names, self._digest, self.reducers.weights(self.steps - 1))
        self._journal.write(
            "reduce/block",
            step=self.steps - count,
            value=count,
            sent_bytes=max(report.sent_bytes for report in reports),
        )
        for name, report in zip(pending.names, reports, strict=True):
            for event, fields in report.events:
                self._journal.write(event, **{**fields, "learner": name})
        self._rollbacks, self._step_s = 0, (clock.total_s - clock.overhead_s) / count
        wanted = math.ceil(max(BLOCK_S, clock.overhead_s / OVERHEAD) / self._step_s)
        # Grow quickly at first, but do not let one slow copy lengthen the next block much.
        self._length = min(MAX_STEPS, wanted, self._length + max(7, self._length // 2))
        self._prefetch()

    def _commit_step(
        self, pending: PendingBlock, number: int, reports: Sequence[StepReport], began: float
    ) -> None:
        inputs, prepared = pending.block.steps[number], self.feed.take()
        assert prepared is not None
        at = began + reports[0].ended_s  # events carry the time of their step, not of the commit
        write: Callable[..., None] = partial(self._journal.write, t=at, step=number)
        step = TrainingStep(prepared=prepared, parts={one.name: one.part for one in inputs})
        if number in pending.deals:
            write("vote/deal", **pending.deals[number])
        for name, part, ranks in inputs:
            for rank in ranks:
                by, (terms, busy_s) = pending.names[rank], reports[rank].losses[name]
                step.losses.setdefault(name, terms["total"])
                credit = {} if self._voting or by == name else {"instead_of": name}
                loss = {"value": terms["total"], "terms": terms, "busy_s": busy_s}
                write("learner/loss", learner=by, part=part, **loss, **credit)
        if reports[0].lr is not None:
            write("learner/lr", value=reports[0].lr)
        receipt = self.reducers.observe(number, [*step.parts], reports)
        if rejected := reports[0].rejected:
            self._screen_until = number + SCREENED_STEPS
            receipt["suspects"] |= dict.fromkeys(rejected, f"{NON_FINITE} values")
            makers = {one.name: pending.names[one.ranks[0]] for one in inputs}
            receipt |= self._blame(step, receipt, makers)
        self._record(step, {**receipt, "plan": self._group.schedule, "t": at})
