"""Plan blocks in which every learner holds the whole model, and review their reports."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from workflow.averaging.blocks import Block, BlockReport, Contribution, FaultKind
from workflow.config.loader import Config
from workflow.protocols import Rule
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, RefList, SharedArgument, actor_index
from workflow.training.batch_scheduler import PreparedStep
from workflow.training.group import RankGroup, Replies, Request
from workflow.training.learner_group import LearnerGroup
from workflow.training.planners.dealing import Dealer
from workflow.training.planners.handshake import Connector
from workflow.training.planners.links import LinkTester
from workflow.training.planners.pace import PaceWatch, Work
from workflow.training.planners.reports import Assignment, ReportReader, skipped_step
from workflow.training.planners.trust import Trust
from workflow.training.planners.votes import VotePlanner
from workflow.training.protocols import Review, StepResult
from workflow.training.reducer_group import ReducerGroup
from workflow.training.voting import LEAST_S, VoteResult

log = logging.getLogger(__name__)

MAX_STEPS = 64  # per block
BLOCK_S, LONGEST_BLOCK_S = 0.3, 5.0
COLLECTIVE_BLOCK_S = 1.0  # the calls for a block take about 50 ms of CPU time on two hosts
BLOCK_S_PER_LEARNER = 0.08  # keeps the driver's calls for each block to a few percent of its time
HASH_S = 60.0  # between comparisons of the weights, if each step's sum is confirmed anyway
REDUCER_S = 1.0  # the least time that learners wait for reducers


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
        quorum: The number of gradients that `reducer.quorum` asks for.
        rule_for: Returns the rule for fewer learners than the configured one needs.
        sharded: Whether all aggregators have the same work.
        single_steps: Whether each block has one step, so that no result depends on timing.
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
        quorum: int,
        rule_for: Callable[[int], Rule],
        sharded: bool,
        single_steps: bool,
    ) -> None:
        self._driver, self._config, self._learners, self._group = driver, config, learners, group
        self.reducers, self._carried, self._connector = reducers, reducers.carried, connector
        self._dealer, self._votes, self._trust, self._quorum = dealer, votes, trust, quorum
        self._reader = ReportReader(driver.journal, self._carried.observer, learners)
        self.max_steps = 1 if single_steps else MAX_STEPS
        self._short_since: float | None = None  # start of the current shortage of learners
        self._skipped_in_row = self._timeouts = 0
        self._hashed_at = -math.inf
        self._rule_for, self._sharded, self._warms_up = rule_for, sharded, not single_steps
        self._links = LinkTester(driver, connector, learners, reducers, tolerated=trust.tolerated)
        self._pace = PaceWatch()
        self._assignments: deque[Assignment] = deque()  # the running block, and any queued one
        learners.retrial.tolerated = trust.tolerated

    # ------------------------------------------------------------ planning

    @property
    def block_s(self) -> float:
        wanted_s = BLOCK_S_PER_LEARNER * len(self._learners.members)
        shortest_s = COLLECTIVE_BLOCK_S if self._connector.collective else BLOCK_S
        return min(max(shortest_s, wanted_s), LONGEST_BLOCK_S)

    def plan(self, steps: Sequence[PreparedStep], step_s: float) -> Request | StepResult | None:
        first = steps[0]
        self._assignments.clear()
        self.reducers.step = first.step
        if first.batches:
            if not self._learners.example_works:
                self._learners.example = next(iter(first.batches.values()))
            if self._warms_up and not self._learners.warm_up():
                return None
        if self._set_aside():
            return None
        names = sorted(self._learners.in_step(), key=actor_index)
        if not names or not self._enough(names) or not self._carried.prepare(self._learners):
            return None
        if not first.batches:  # every replay shard has lost its samples
            return skipped_step(first.step, self._quorum)
        if (past := self._dealer.past) is not None and first.step in past.rewound:
            past.rewound.remove(first.step)
            self._learners.rewind()
        nodes = [*(self._learners.members[name].node for name in names), *self.reducers.ready()]
        if (roles := self._trust.roles(nodes)) is None:
            return None
        other_schedule = self._connector.follow_tracing(roles.traced)
        if other_schedule or not self._group.connects(nodes):
            self._connect(nodes, first)
            return None
        timeout_s, self._early = self._choose_timeout(step_s)
        count = len(self._learners.members)
        block = Block(
            number=self._group.attempt + 1,
            steps={},
            **roles._asdict(),
            timeout_s=timeout_s,
            rule=self._rule_for(count) if self._too_few_for_rule() else None,
            idle_timeout_s=self._driver.patience_s,
            quorum=self._quorum,
            reducers=self._config.reducer.count if self.reducers.wanted else 0,
            shards=self._carried.shards,
            atomic=bool(self._carried.shards or self._carried.residuals),
            hashed=self._must_hash(),
        )
        assignment = self._assign(block, names, steps)
        if not assignment.block.steps and self._votes is not None:
            if (result := self._votes.collect(first)) is None:
                return None
            assignment = self._assign_winners(block, first, result)
        if not assignment.block.steps[first.step]:
            self._close_vote()
            self._skipped_in_row += 1
            spoilt = bool(assignment.vote and assignment.vote.spoilt)
            return skipped_step(first.step, self._quorum, assignment.missing[first.step], spoilt)
        return self._request(assignment, steps)

    def can_queue(self) -> bool:
        if self._votes or self._dealer.past or self.reducers.wanted or self.max_steps == 1:
            return False
        if not self._assignments:  # the ranks are connecting, or testing their links
            return False
        block = self._assignments[0].block
        if block.atomic or block.traced or self._skipped_in_row or self._timeouts:
            return False
        same_learners = len(self._learners.in_step()) == len(self._group.nodes)
        return same_learners and self._learners.steady()

    def plan_queued(self, steps: Sequence[PreparedStep], step_s: float) -> Request | None:
        block = replace(
            self._assignments[0].block,
            number=self._group.attempt + 1,
            timeout_s=self._choose_timeout(step_s)[0],
            hashed=self._must_hash(),
            queued=True,
        )
        running = self._assignments[0]  # its reports may name a micro-batch of the next step
        running.prepared = [*running.prepared[: len(running.block.steps)], steps[0]]
        assignment = self._assign(block, [node.name for node in self._group.nodes], steps)
        return self._request(assignment, steps) if assignment.block.steps[steps[0].step] else None

    def _must_hash(self) -> bool:
        return not self._connector.collective or time.monotonic() > self._hashed_at + HASH_S

    def _too_few_for_rule(self) -> bool:
        """Return whether the rule must tolerate fewer faults, as faulty learners are gone."""
        each_learner_counts = self._votes is None and not self._dealer.recompute
        return each_learner_counts and len(self._learners.members) < self._dealer.quorum

    def _needed(self) -> int:
        """Return the number of learners that a step needs."""
        if self._votes is not None:
            return self._votes.coordinator.least()
        if self._dealer.recompute:
            return 1
        return min(self._dealer.quorum, len(self._learners.members))

    def _set_aside(self) -> bool:
        """Leave out the learners that cannot be paired, if possible. Return whether it changed."""
        members, before = self._learners.members, self._learners.aside
        aside = {
            n: why for n, why in (self._links.aside() | self._trust.aside()).items() if n in members
        }
        if len(members) - len(aside) < self._needed():
            aside = {}
        if changed := aside.keys() != before.keys():
            self._learners.set_aside(aside)
        return changed

    def _enough(self, names: Sequence[str]) -> bool:
        """Return whether a step can reach its quorum, or waiting for learners has timed out."""
        dealer = self._dealer
        if self._votes is not None:
            return self._votes.result is not None or self._votes.coordinator.ready()
        # After a skipped step, the quorum was evidently too few.
        everyone = len(self._learners.members) - len(self._learners.aside)
        wanted = everyone if self._skipped_in_row else self._needed()
        if dealer.recompute or dealer.past or len(names) >= wanted:
            self._short_since = None
            return True
        now = self._driver.inbox.now()
        if self._short_since is None or self._learners.expects_learner():
            self._short_since = now
        return now - self._short_since > self._driver.patience_s / (1 + self._skipped_in_row)

    def _connect(self, nodes: Sequence[ActorHandle], first: PreparedStep) -> None:
        known = {m.node: m.address for m in self._learners.able()} | self.reducers.addresses
        addresses = [known[node] for node in nodes]
        example = next(iter(first.batches.values()))
        procedure = self._links.test if self._links.due() else self._connector.handshake
        interfaces = self._group.interfaces
        self._group.form(
            nodes, procedure(nodes, addresses, interfaces, example=example, step=first.step)
        )

    def _choose_timeout(self, step_s: float) -> tuple[float, bool]:
        """Return how long ranks wait for each other, and whether that is meant only for reducers.

        They wait less for work that others can do, and longer if all have timed out before.
        """
        timeout_s, early = self._config.reducer.deadline_s, False
        validation_s = self._learners.validation_s()  # which keeps a learner from starting
        if self._votes and not self._driver.inbox.waits_for(self._group.nodes):
            timeout_s = min(timeout_s, max(LEAST_S, 10 * step_s))
        elif self.reducers.wanted and validation_s is not None and not self._timeouts:
            early = max(REDUCER_S, 4 * step_s) < timeout_s
            timeout_s = min(timeout_s, max(REDUCER_S, 4 * step_s))
        slow_s = 2 * step_s if math.isfinite(step_s) else 0.0
        timeout_s = max(timeout_s * 2 ** min(self._timeouts, 8), slow_s)
        return timeout_s + 2 * (validation_s or 0.0), early

    def _assign(
        self, block: Block, names: Sequence[str], steps: Sequence[PreparedStep]
    ) -> Assignment:
        """Assign steps, up to the first one that needs ballots or another holder of residuals."""
        inputs: dict[int, Sequence[Contribution]] = {}
        assignment = Assignment(block=replace(block, steps=inputs), nodes=self._group.nodes)
        for one in steps:
            if self._votes is None:
                dealt, assignment.missing[one.step] = self._dealer.deal(names, one)
            elif voters := self._votes.assign(names, one, self._learners.digest):
                dealt, assignment.deals[one.step] = voters
            else:
                break
            if inputs and (
                not dealt or (self._carried.residuals and dealt != inputs[steps[0].step])
            ):
                break
            inputs[one.step] = dealt
        return assignment

    def _assign_winners(self, block: Block, step: PreparedStep, vote: VoteResult) -> Assignment:
        """Let the aggregators load the gradients that won a vote."""
        assert self._votes is not None
        parts = sorted((actor_index(name), name) for name in vote.gradients)
        inputs = [Contribution(n, part, block.aggregators, vote.digests[n]) for part, n in parts]
        if self._connector.plan is not None:
            ranks: dict[str, tuple[int, ...]] = defaultdict(tuple)
            for summand in block.summands(inputs, self._connector.replicas):
                for contribution in summand.inputs:
                    ranks[contribution.name] += (summand.rank,)
            inputs = [one._replace(ranks=ranks[one.name]) for one in inputs]
        unverified = tuple(sorted(vote.unverified))
        block = replace(
            block, steps={step.step: inputs}, unverified=unverified, rule=self._votes.rule
        )
        missing = {step.step: sorted(vote.digests.keys() - vote.gradients)}
        return Assignment(block=block, nodes=self._group.nodes, missing=missing, vote=vote)

    def _request(self, assignment: Assignment, steps: Sequence[PreparedStep]) -> Request:
        block, vote = assignment.block, assignment.vote
        items: list[list[Any]] = [[] for _ in assignment.nodes]
        for step, inputs in zip(steps, block.steps.values(), strict=False):
            for one in inputs:
                item = vote.gradients[one.name].payloads[0] if vote else step.batches[one.part]
                for rank in one.ranks + one.auditors:
                    items[rank].append(item)
        arguments, shared = [], SharedArgument(block)
        for rank, some in enumerate(items):
            state, outputs = self._carried.lend(block, rank)
            seen = block.as_seen_by(rank)
            own = RefList(some), [*state], RefList([*state.values()]), outputs
            arguments.append((shared if seen is block else seen, *own))
            assignment.outputs.append(outputs)
        assignment.prepared = steps
        self._assignments.append(assignment)
        if block.hashed:
            self._hashed_at = time.monotonic()
        payloads = [*map(len, assignment.outputs)]
        return Request(
            "train", arguments, payloads, len(block.steps), alike=True, early=self._early
        )

    # ------------------------------------------------------------ reviewing

    def review(self, replies: Replies) -> Review:
        """Count the steps that enough learners finished. The others copy their state."""
        assignment = self._assignment = self._assignments.popleft()
        nodes = replies.nodes
        block, reports = assignment.block, replies.results
        counts = {r: len(one.steps) for r, one in reports.items() if nodes[r].kind == "learner"}
        counts |= dict.fromkeys((r for r in replies.unstarted() if nodes[r].kind == "learner"), 0)
        spoilt = {rank for rank, fault in replies.faults.items() if fault.spoils_state()}
        if counts.keys() - spoilt:
            counts = {rank: steps for rank, steps in counts.items() if rank not in spoilt}
        if block.atomic and replies.failed():
            counts = dict.fromkeys((r for r, n in enumerate(nodes) if n.kind == "learner"), 0)
        count = self._trust.finished_steps([*counts.values()])
        in_sync = [rank for rank, steps in counts.items() if steps == count]
        self._learners.invalidate({nodes[r].name for r in set(range(len(nodes))) - set(in_sync)})
        self._timeouts = 0 if count else self._timeouts
        review = Review()
        if count:
            witness = _witness({rank: reports[rank] for rank in in_sync})
            review = self._reader.read(assignment, replies, witness, self._connector.schedule)
            sound = [rank for rank in in_sync if rank not in spoilt]
            review.finish = partial(self._committed, replies, sound, review.steps)
            self._links.note_progress()
        if replies.failed():
            review.explained = self._learn_from(replies, min(block.steps) + count)
            review.failed_batches = {
                rank: assignment.prepared[len(reports[rank].steps)].batches[fault.part]
                for rank, fault in replies.faults.items()
                if fault.is_error() and fault.part is not None
            }
        elif assignment.vote is None and replies.complete():
            self._watch_pace(replies)
        return review

    def _watch_pace(self, replies: Replies) -> None:
        block = self._assignment.block
        inputs = [one for some in block.steps.values() for one in some]
        gradients = Counter(rank for one in inputs for rank in one.ranks + one.auditors)
        busy = set(block.aggregators if self._sharded else block.aggregators[: block.replicas])
        work = {
            node: Work(gradients[rank], rank in busy, replies.results[rank].working_s)
            for rank, node in enumerate(replies.nodes)
            if node.kind == "learner"
        }
        for node, factor in self._pace.take(work).items():
            why = f"it sets the pace: on {node.host}, it takes {factor:.1f} times as long as others"
            log.warning("%s slows training down, because %s.", node.name, why)
            self._learners.name(node.name, why)

    def _committed(self, replies: Replies, in_sync: list[int], steps: Sequence[StepResult]) -> None:
        assignment = self._assignment
        skipped, last = bool(steps[-1].receipt["reason"]), steps[-1].receipt["step"]
        self._skipped_in_row = self._skipped_in_row + 1 if skipped else 0
        if assignment.block.atomic and (len(steps) > 1 or not skipped):
            outputs = zip(assignment.outputs, replies.calls.values(), strict=True)
            values = {
                k: v for keys, call in outputs for k, v in zip(keys, call.payloads, strict=True)
            }
            self._learners.newest = self._carried.update(values, last - skipped)
        if parts := [*steps[-1].parts.values()]:
            self._learners.example = assignment.prepared[len(steps) - 1].batches[parts[0]]
            self._learners.example_works = True
        self._reader.journal_block(assignment, replies, len(steps))
        digests = {replies.nodes[rank].name: replies.results[rank].weights for rank in in_sync}
        self._learners.advance(len(steps), digests)
        if self._votes is not None and len(set(digests.values())) > 1:
            self._votes.note_disagreement(last + 1)
        elif self._votes is not None and assignment.vote is None and len(steps) > 1:
            self._votes.note_agreement()
        self._close_vote()

    def _close_vote(self) -> None:
        if self._votes is not None and self._votes.result is not None:
            self._votes.close()

    def _learn_from(self, replies: Replies, step: int) -> bool:
        """Change the next plan after a failure at this step. Return whether its cause is known."""
        assignment, kinds = self._assignment, {fault.kind for fault in replies.faults.values()}
        inputs = assignment.block.steps.get(step, ())
        for rank in (rank for rank in replies.died() if replies.nodes[rank].kind == "learner"):
            parts = [one.part for one in inputs if rank in one.ranks]
            self._dealer.note_death(step, replies.nodes[rank].name, parts)
        self._timeouts += FaultKind.TIMEOUT in kinds and not replies.late
        shortened = self._early or assignment.block.timeout_s < self._config.reducer.deadline_s
        for rank in replies.late if not shortened else ():
            self._learners.note_late(replies.nodes[rank].name)
        if self._votes is not None and FaultKind.FORGED in kinds:
            forged = self._trust.forged(replies, inputs, step)
            if forged and self._votes.result is not None:
                self._votes.close(forged)
            return bool(forged)
        if FaultKind.DISPUTE not in kinds:
            return shortened and FaultKind.TIMEOUT in kinds
        settled = self._trust.settle(replies, assignment.block)
        if self._votes is not None and not settled and self._trust.contested(replies):
            self._votes.note_disagreement(step)
            return True
        return settled

    # ------------------------------------------------------------ the rest of `Planner`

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


def _witness(reports: Mapping[int, BlockReport]) -> int:
    """Return the rank of a report that agrees with the most others."""
    stories = {
        rank: (report.weights, *((step.rejected, bool(step.skipped)) for step in report.steps))
        for rank, report in reports.items()
    }
    counts = Counter(stories.values())
    return max(sorted(stories), key=lambda rank: counts[stories[rank]])
