"""Plan blocks in which every learner holds the whole model, and review their reports.

plan:    choose the ranks -> their roles -> connect them -> assign the micro-batches -> request
review:  count the finished steps -> read the reports -> learn from any fault or objection
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any

from workflow.averaging.blocks import (
    Block,
    BlockReport,
    CarriedKeys,
    Checks,
    Contribution,
    FaultKind,
)
from workflow.averaging.step_table import unusual_steps
from workflow.config.loader import Config
from workflow.data.protocols import Rule
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, RefList, SharedArgument, actor_index
from workflow.training.group import RankGroup, Replies, Request
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners.dealing import Dealer
from workflow.training.planners.handshake import Connector
from workflow.training.planners.links import LinkTester
from workflow.training.planners.pace import PaceWatch, Work
from workflow.training.planners.protection import Protection
from workflow.training.planners.reports import Assignment, ReportReader, skipped_step
from workflow.training.planners.soundness import Soundness, Verdict
from workflow.training.planners.timeouts import BlockTimeouts
from workflow.training.planners.trust import Roles, Trust
from workflow.training.planners.votes import VotePlanner
from workflow.training.protocols import Review, StepResult
from workflow.training.reducer_group import ReducerGroup
from workflow.training.replay.batch_scheduler import PreparedStep
from workflow.training.voting import VoteResult

log = logging.getLogger(__name__)

MAX_STEPS = 64  # per block
INLINE_STEPS = 8  # few, because a stop request and the progress line wait for them
BLOCK_S, LONGEST_BLOCK_S = 0.3, 5.0
COLLECTIVE_BLOCK_S = 2.0  # the calls for a block take about 50 ms of CPU time on two hosts
BLOCK_S_PER_LEARNER = 0.08  # keeps the driver's calls for each block to a few percent of its time
HASH_S = 60.0  # between the journal's digests of the weights, under a collective scheme


class DataParallelPlanner:
    """Implements `Planner` for the mean, robust rules, votes and reducers.

    Args:
        driver: The run's shared services.
        config: The run's config.
        learners: Learner membership.
        reducers: Reducer membership, and the state of aggregation.
        group: The connected ranks.
        connector: Forms that group.
        dealer: Assigns micro-batches, unless there are `votes`.
        votes: Assigns them with voting.
        trust: Chooses the aggregators.
        soundness: Chooses the checks of each step, and acts on them.
        quorum: The number of gradients that `reducer.quorum` asks for.
        needed: The number of learners that a step needs, while none is known to be faulty.
        rule_for: Returns the rule for fewer learners than the configured one needs.
        protection: What a step needs of a robust rule, if there is one.
        sharded: Whether all aggregators have the same work.
        inline: Whether the ranks run in the driver's thread. The length of a block then follows
            from counts alone, so that no result depends on timing.
    """

    def __init__(
        self,
        driver: DriverContext,
        config: Config,
        *,
        learners: LearnerGroup,
        reducers: ReducerGroup,
        group: RankGroup,
        connector: Connector,
        dealer: Dealer,
        votes: VotePlanner | None,
        trust: Trust,
        soundness: Soundness,
        quorum: int,
        needed: int,
        rule_for: Callable[[int], Rule],
        protection: Protection | None,
        sharded: bool,
        inline: bool,
    ) -> None:
        self.reducers = reducers
        self.max_steps = INLINE_STEPS if inline else MAX_STEPS
        if dealer.past is not None:  # any step may have a digest in the log to compare with
            self.max_steps = 1
        self._driver = driver
        self._config = config
        self._learners = learners
        self._group = group
        self._connector = connector
        self._dealer = dealer
        self._votes = votes
        self._trust = trust
        self._soundness = soundness
        self._quorum = quorum
        self._needed = needed
        self._rule_for = rule_for
        self._sharded = sharded
        self._inline = inline

        self._carried = reducers.carried
        self._reader = ReportReader(driver.journal, self._carried.observer, learners, protection)
        self._links = LinkTester(driver, connector, learners, reducers, tolerated=trust.tolerated)
        self._pace = PaceWatch()
        self._timeouts = BlockTimeouts(config.reducer.timeout_s)
        learners.reproducer.tolerated = trust.tolerated

        self._assignments: deque[Assignment] = deque()  # the running block, and any queued one
        self._short_since: float | None = None  # start of the current shortage of learners
        self._skipped_in_row = 0
        self._hashed_at = -math.inf

    # ------------------------------------------------------------ planning

    @property
    def block_s(self) -> float:
        if self._inline:
            return math.inf
        wanted_s = BLOCK_S_PER_LEARNER * len(self._learners.members)
        shortest_s = COLLECTIVE_BLOCK_S if self._connector.exchange.collective else BLOCK_S
        return min(max(shortest_s, wanted_s), LONGEST_BLOCK_S)

    def plan(self, steps: Sequence[PreparedStep], step_s: float) -> Request | StepResult | None:
        first = steps[0]
        self._assignments.clear()
        self.reducers.step = first.step
        names = self._ready_learners(first)
        if not names:
            return None
        if not first.batches:  # every replay shard has lost its samples
            return skipped_step(first.step, self._quorum)
        past = self._dealer.past
        if past is not None and first.step in past.rewound:
            past.rewound.remove(first.step)
            self._learners.rewind()

        nodes = [self._learners.members[name].node for name in names] + self.reducers.ready()
        roles = self._trust.roles(nodes)
        if roles is None:
            return None
        other_schedule = self._connector.follow_tracing(roles.traced)
        if other_schedule or self._connector.doubts_optimizer or not self._group.connects(nodes):
            self._connect(nodes, first)
            return None

        timeout_s, early = self._choose_timeout(step_s)
        block = self._empty_block(roles, first.step, timeout_s)
        assignment = self._assign(block, names, steps)
        if not assignment.block.steps and self._votes is not None:
            vote = self._votes.collect(first)
            if vote is None:
                return None
            assignment = self._assign_winners(block, first, vote)
        if not assignment.block.steps[first.step]:
            return self._skip(first.step, assignment)
        assignment.early = early
        return self._request(assignment, steps)

    def can_queue(self) -> bool:
        if self._votes or self.reducers.wanted or self._inline or self.max_steps == 1:
            return False
        if not self._assignments:  # the ranks are connecting, or testing their links
            return False
        block = self._assignments[0].block
        if block.atomic or block.traced or self._skipped_in_row or self._timeouts.in_row:
            return False
        if self._carried.lends_momenta:
            return False
        same_learners = len(self._learners.in_step()) == len(self._group.nodes)
        return same_learners and self._learners.steady()

    def plan_queued(self, steps: Sequence[PreparedStep], step_s: float) -> Request | None:
        running = self._assignments[0]
        timeout_s, _ = self._choose_timeout(step_s)
        block = replace(
            running.block,
            number=self._group.attempt + 1,
            timeout_s=timeout_s,
            hashed=self._must_hash(),
            checks=self._soundness.checks(steps[0].step),
            queued=True,
        )
        # The reports of the running block may name a micro-batch of the next step.
        running.prepared = [*running.prepared[: len(running.block.steps)], steps[0]]
        assignment = self._assign(block, [node.name for node in self._group.nodes], steps)
        if not assignment.block.steps[steps[0].step]:
            return None
        return self._request(assignment, steps)

    def _ready_learners(self, first: PreparedStep) -> list[str]:
        """Return the learners of the next block in rank order, or none if it has to wait."""
        learners = self._learners
        if first.batches:
            if not learners.example_works:
                learners.example = next(iter(first.batches.values()))
            if not (self._inline or learners.warm_up()):
                return []
        if self._links.busy() or self._soundness.busy() or self._set_aside():
            return []
        names = sorted(learners.in_step(), key=actor_index)
        ready = names and self._enough(names) and self._carried.prepare(learners)
        return names if ready else []

    def _needed_now(self) -> int:
        """Return how many learners a step needs, given those that are outvoted or gone."""
        if self._votes is not None:
            return self._votes.coordinator.least()
        return min(self._needed, len(self._learners.members))

    def _set_aside(self) -> bool:
        """Leave out the learners that cannot be paired, if possible. Return whether it changed."""
        members = self._learners.members
        reasons = self._links.aside() | self._trust.aside()
        aside = {name: why for name, why in reasons.items() if name in members}
        if len(members) - len(aside) < self._needed_now():
            aside = {}
        if aside.keys() == self._learners.aside.keys():
            return False
        self._learners.set_aside(aside)
        return True

    def _enough(self, names: Sequence[str]) -> bool:
        """Return whether a step can reach its quorum, or waiting for learners has timed out."""
        if self._votes is not None:
            return self._votes.result is not None or self._votes.coordinator.ready()
        wanted = self._needed_now()
        if self._skipped_in_row:  # the quorum was evidently too few
            wanted = len(self._learners.members) - len(self._learners.aside)
        if self._dealer.recompute or self._dealer.past or len(names) >= wanted:
            self._short_since = None
            return True
        now = self._driver.dispatcher.now()
        if self._short_since is None or self._learners.expects_learner():
            self._short_since = now
        return now - self._short_since > self._driver.patience_s / (1 + self._skipped_in_row)

    def _connect(self, nodes: Sequence[ActorHandle], first: PreparedStep) -> None:
        known = {member.node: member.address for member in self._learners.able()}
        known |= self.reducers.addresses
        addresses = [known[node] for node in nodes]
        example = next(iter(first.batches.values()))
        procedure = self._links.test if self._links.due() else self._connector.handshake
        interfaces = self._group.interfaces
        handshake = procedure(nodes, addresses, interfaces, example=example, step=first.step)
        self._group.form(nodes, handshake)

    def _choose_timeout(self, step_s: float) -> tuple[float, bool]:
        """See `BlockTimeouts.choose`."""
        idle_voters = bool(self._votes) and not self._driver.dispatcher.waits_for(self._group.nodes)
        return self._timeouts.choose(
            step_s,
            validation_s=self._learners.validation_s(),
            idle_voters=idle_voters,
            reducers=self.reducers.wanted,
        )

    def _empty_block(self, roles: Roles, first: int, timeout_s: float) -> Block:
        """Return the next block, without its steps."""
        return Block(
            number=self._group.attempt + 1,
            steps={},
            **roles._asdict(),
            timeout_s=timeout_s,
            rule=self._lowered_rule(),
            idle_timeout_s=self._driver.patience_s,
            quorum=self._quorum,
            reducers=self._config.reducer.count if self.reducers.wanted else 0,
            shards=self._carried.shards,
            atomic=self._carried.is_needed,
            hashed=self._must_hash(),
            checks=self._soundness.checks(first),
        )

    def _lowered_rule(self) -> Rule | None:
        """Return a rule that tolerates fewer faults, if too many learners are gone."""
        count = len(self._learners.members)
        each_learner_counts = self._votes is None and not self._dealer.recompute
        if each_learner_counts and count < self._dealer.quorum:
            return self._rule_for(count)
        return None

    def _must_hash(self) -> bool:
        is_due = time.monotonic() > self._hashed_at + HASH_S
        return is_due or not self._connector.exchange.collective

    def _assign(
        self, block: Block, names: Sequence[str], steps: Sequence[PreparedStep]
    ) -> Assignment:
        """Assign steps, up to the first one that needs ballots or another holder of residuals."""
        by_step: dict[int, Sequence[Contribution]] = {}
        assignment = Assignment(block=replace(block, steps=by_step), nodes=self._group.nodes)
        for prepared in steps:
            if self._votes is None:
                inputs, missing = self._dealer.deal(names, prepared)
                assignment.missing[prepared.step] = missing
            else:
                voters = self._votes.assign(names, prepared, self._learners.digest)
                if voters is None:
                    break
                inputs, deal = voters
                assignment.deals[prepared.step] = deal
            if by_step:
                residuals_move = self._carried.residuals and inputs != by_step[steps[0].step]
                if residuals_move or not inputs:
                    break
            by_step[prepared.step] = inputs
        return assignment

    def _assign_winners(self, block: Block, step: PreparedStep, vote: VoteResult) -> Assignment:
        """Let the aggregators load the gradients that won a vote."""
        assert self._votes is not None
        exchange = self._connector.exchange
        inputs = [
            Contribution(name, actor_index(name), block.aggregators, vote.digests[name])
            for name in sorted(vote.gradients, key=actor_index)
        ]
        if exchange.plan is not None:  # only the ranks that add it up need a gradient
            ranks: dict[str, tuple[int, ...]] = defaultdict(tuple)
            for summand in block.summands(inputs, exchange.replicas):
                for gradient in summand.inputs:
                    ranks[gradient.name] += (summand.rank,)
            inputs = [gradient._replace(ranks=ranks[gradient.name]) for gradient in inputs]
        block = replace(
            block,
            steps={step.step: inputs},
            unverified=tuple(sorted(vote.unverified)),
            rule=self._votes.rule,
            checks=Checks(),  # the ballots have compared the weights and the gradients
        )
        missing = {step.step: sorted(vote.digests.keys() - vote.gradients)}
        return Assignment(block=block, nodes=self._group.nodes, missing=missing, vote=vote)

    def _skip(self, step: int, assignment: Assignment) -> StepResult:
        """Return the result of a step for which no gradient is left."""
        self._close_vote()
        self._skipped_in_row += 1
        non_finite = bool(assignment.vote and assignment.vote.spoilt)
        return skipped_step(step, self._quorum, assignment.missing[step], non_finite)

    def _request(self, assignment: Assignment, steps: Sequence[PreparedStep]) -> Request:
        """Return the calls of `Worker.train` for a block, and remember it for its review."""
        block = assignment.block
        if self._config.learners.cooldown:
            factors = {one.step: one.share_left for one in steps if one.share_left < 1}
            block = replace(block, rate_factors=factors)
        shared = SharedArgument(block)
        arguments = []
        for rank, batches in enumerate(_inputs_by_rank(assignment, steps)):
            visible = block.as_seen_by(rank)
            own: tuple[Any, ...] = (shared if visible is block else visible, RefList(batches))
            state, outputs = self._carried.lend(block, rank)
            if state or outputs:
                own += (CarriedKeys(inputs=[*state], outputs=outputs), RefList([*state.values()]))
            arguments.append(own)
            assignment.outputs.append(outputs)
        assignment.prepared = steps
        self._assignments.append(assignment)
        if block.hashed:
            self._hashed_at = time.monotonic()
        return Request(
            "train",
            arguments,
            payloads=[*map(len, assignment.outputs)],
            steps=len(block.steps),
            alike=True,
            early=assignment.early,
        )

    # ------------------------------------------------------------ reviewing

    def review(self, replies: Replies) -> Review:
        """Count the steps that enough learners finished. The others copy their state."""
        assignment = self._assignments.popleft()
        reports = replies.results
        spoilt = {rank for rank, fault in replies.faults.items() if fault.spoils_state()}
        counts = _steps_by_learner(assignment.block, replies, spoilt)
        finished = self._trust.finished_steps([*counts.values()])
        in_sync = [rank for rank, count in counts.items() if count == finished]
        out_of_sync = set(range(len(replies.nodes))).difference(in_sync)
        self._learners.invalidate({replies.nodes[rank].name for rank in out_of_sync})

        sound = [rank for rank in in_sync if rank not in spoilt]
        # A failed block that is undone, or that ballots will follow, needs no verdict.
        moot = replies.failed() and (assignment.block.atomic or self._votes is not None)
        stopped = {} if moot else {rank: reports[rank] for rank in sound if rank in reports}
        exchange = self._connector.exchange
        verdict = self._soundness.judge(assignment, stopped, late=exchange.is_collective_mean)

        review = Review()
        if finished:
            self._timeouts.in_row = 0
            typical = _typical_rank({rank: reports[rank] for rank in in_sync})
            review = self._reader.read(assignment, replies, typical, exchange.schedule)
            self._links.note_progress()
        review.agreed = not verdict.checksums
        self._connector.doubts_optimizer |= bool(verdict.checksums)
        review.finish = partial(self._finish, assignment, replies, sound, review.steps, verdict)
        if replies.failed():
            failed_step = min(assignment.block.steps) + finished
            review.explained = self._learn_from(assignment, replies, failed_step)
            if assignment.block.atomic:
                review.undone = max((len(report.steps) for report in reports.values()), default=0)
            review.failed_batches = {
                rank: assignment.prepared[len(reports[rank].steps)].batches[fault.part]
                for rank, fault in replies.faults.items()
                if fault.is_error() and fault.part is not None
            }
        elif assignment.vote is None and replies.complete() and finished:
            self._watch_pace(assignment.block, replies)
        return review

    def _watch_pace(self, block: Block, replies: Replies) -> None:
        gradients = Counter[int]()
        for inputs, steps in groupby(block.steps.values()):  # most steps are dealt alike
            count = len([*steps])
            for gradient in inputs:
                for rank in gradient.ranks + gradient.auditors:
                    gradients[rank] += count
        busy = set(block.aggregators if self._sharded else block.aggregators[: block.replicas])
        work = {
            node: Work(gradients[rank], rank in busy, replies.results[rank].working_s)
            for rank, node in enumerate(replies.nodes)
            if node.kind == "learner"
        }
        for node, factor in self._pace.take(work).items():
            why = f"it sets the pace: on {node.host}, it takes {factor:.1f} times as long as others"
            log.warning("%s slows training down, because %s.", node.name, why)
            self._learners.add_suspect(node.name, why)

    def _finish(
        self,
        assignment: Assignment,
        replies: Replies,
        in_sync: Sequence[int],
        steps: Sequence[StepResult],
        verdict: Verdict,
    ) -> None:
        """Bring the groups up to date, once the engine has recorded a block's steps."""
        if steps:
            digests = {replies.nodes[rank].name: replies.results[rank].weights for rank in in_sync}
            if verdict.checksums and self._votes is None:  # the verdict decides which is right
                digests = dict.fromkeys(digests, "")
            self._on_committed(assignment, replies, digests, steps)
        if not self._group.busy():  # otherwise the first step of the queued block finds the same
            self._soundness.carry_out(verdict)

    def _on_committed(
        self,
        assignment: Assignment,
        replies: Replies,
        digests: Mapping[str, str],
        steps: Sequence[StepResult],
    ) -> None:
        last = steps[-1]
        last_step = last.event["step"]
        skipped = bool(last.event["reason"])  # a skipped step ends its block
        self._skipped_in_row = self._skipped_in_row + 1 if skipped else 0
        any_update = len(steps) > 1 or not skipped
        if assignment.block.atomic and any_update:
            values: dict[str, Any] = {}
            for keys, call in zip(assignment.outputs, replies.calls.values(), strict=True):
                values.update(zip(keys, call.payloads, strict=True))
            last_update = last_step - 1 if skipped else last_step
            self._learners.newest = self._carried.update(values, last_update)
        self._carried.note_taken(assignment.block)
        if last.parts:
            part = next(iter(last.parts.values()))
            self._learners.example = assignment.prepared[len(steps) - 1].batches[part]
            self._learners.example_works = True
        self._reader.journal_block(assignment, replies, len(steps))

        self._learners.advance(len(steps), digests)
        if self._votes is not None:
            if len(set(digests.values())) > 1:
                self._votes.note_disagreement(last_step + 1)
            elif assignment.vote is None and len(steps) > 1:
                self._votes.note_agreement()
        self._close_vote()

    def _close_vote(self) -> None:
        if self._votes is not None and self._votes.result is not None:
            self._votes.close()

    def _learn_from(self, assignment: Assignment, replies: Replies, step: int) -> bool:
        """Change the next plan after a failure at this step. Return whether its cause is known."""
        block = assignment.block
        inputs = block.steps.get(step, ())
        for rank in replies.died():
            if replies.nodes[rank].kind == "learner":
                parts = [gradient.part for gradient in inputs if rank in gradient.ranks]
                self._dealer.note_death(step, replies.nodes[rank].name, parts)

        kinds = {fault.kind for fault in replies.faults.values()}
        timed_out = FaultKind.TIMEOUT in kinds
        if timed_out and not replies.late:
            self._timeouts.in_row += 1
        shortened = assignment.early or block.timeout_s < self._config.reducer.timeout_s
        if not shortened:  # only then were the late ranks given their full time
            for rank in replies.late:
                self._learners.note_late(replies.nodes[rank].name)

        if self._votes is not None and FaultKind.FORGED in kinds:
            forged = self._trust.forged(replies, inputs, step)
            if forged and self._votes.result is not None:
                self._votes.close(forged)
            return bool(forged)
        if FaultKind.DISPUTE not in kinds:
            return shortened and timed_out
        settled = self._trust.settle(replies, block)
        if self._votes is not None and not settled and self._trust.contested(replies):
            self._votes.note_disagreement(step)
            return True
        return settled

    # ------------------------------------------------------------ the rest of `Planner`

    def spared_batches(self) -> int:
        """Drop those of lost GPUs, as one learner that computed two would hold up all the others.

        Where kernels are deterministic, the exact weights are worth more than the speed.
        """
        may_spare = self._connector.on_gpus and self._dealer.recompute and self._votes is None
        if not may_spare or self._config.learners.deterministic or self._dealer.past:
            return 0
        parts = self._dealer.parts
        passes = math.ceil(parts / self._learners.wanted)
        return max(0, parts - max(self._quorum, passes * self._learners.available()))

    def note_failure(self, why: str) -> None:
        self._links.note_failure(why)

    def drop_lost(self) -> None:
        self._carried.drop_lost()
        self.cancel()

    def busy(self) -> bool:
        return self._votes is not None and self._votes.busy()

    def cancel(self) -> None:
        if self._votes is not None:
            self._votes.cancel()
        if self._learners.newest is None:
            self._carried.drop_shards()

    def watch(self) -> None:
        if self._votes is not None:
            self._votes.coordinator.watch()

    def excluded(self) -> list[str]:
        return [*self._votes.coordinator.evidence.excluded] if self._votes else []

    def state(self) -> dict[str, Any]:
        return {"votes": self._votes.coordinator.state() if self._votes else None}

    def load_state(self, state: Mapping[str, Any]) -> None:
        if self._votes is not None and state.get("votes"):
            self._votes.coordinator.load_state(state["votes"])


def _inputs_by_rank(assignment: Assignment, steps: Sequence[PreparedStep]) -> list[list[Any]]:
    """Return references to each rank's micro-batches or voted gradients, in the block's order."""
    vote = assignment.vote
    references: list[list[Any]] = [[] for _ in assignment.nodes]
    for step, inputs, count in _alike_steps(assignment.block, steps):
        for gradient in inputs:
            if vote is None:
                reference = step.batches.consecutive(gradient.part, count)
            else:
                reference = vote.gradients[gradient.name].payloads[0]
            for rank in gradient.ranks + gradient.auditors:
                references[rank].append(reference)
    return references


def _alike_steps(
    block: Block, steps: Sequence[PreparedStep]
) -> Iterator[tuple[PreparedStep, Sequence[Contribution], int]]:
    """Group the steps for which each rank needs only one reference.

    Yields:
        The first step of each group, its gradients, and the number of steps.
    """
    dealt = zip(steps, block.steps.values(), strict=False)
    for inputs, pairs in groupby(dealt, key=itemgetter(1)):
        alike = [step for step, _ in pairs]
        ranks = [rank for gradient in inputs for rank in gradient.ranks + gradient.auditors]
        has_one_each = len(set(ranks)) == len(ranks)  # or a rank's micro-batches would alternate
        breaks = [
            i
            for i in range(1, len(alike))
            if not (has_one_each and alike[i].batches.continues(alike[i - 1].batches))
        ]
        for start, stop in pairwise([0, *breaks, len(alike)]):
            yield alike[start], inputs, stop - start


def _steps_by_learner(block: Block, replies: Replies, spoilt: Set[int]) -> dict[int, int]:
    """Return how many steps each learner has kept, by rank.

    Those with a `spoilt` state count only if there are no others.
    """
    is_learner = [node.kind == "learner" for node in replies.nodes]
    if block.atomic and replies.failed():  # all of them roll back
        return {rank: 0 for rank, learner in enumerate(is_learner) if learner}
    reports = replies.results
    counts = {rank: len(report.steps) for rank, report in reports.items() if is_learner[rank]}
    counts |= {rank: 0 for rank in replies.unstarted() if is_learner[rank]}
    sound = {rank: count for rank, count in counts.items() if rank not in spoilt}
    return sound or counts


def _typical_rank(reports: Mapping[int, BlockReport]) -> int:
    """Return the rank of a report that agrees with the most others."""
    outcomes = {
        rank: (report.weights, *unusual_steps(report.steps)) for rank, report in reports.items()
    }
    counts = Counter(outcomes.values())
    return max(sorted(outcomes), key=lambda rank: counts[outcomes[rank]])
