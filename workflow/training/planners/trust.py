"""Choose the ranks that aggregate, and settle disputes between them.

A dispute proves only that one of two ranks is faulty. Neither aggregates any more, so that they
exchange no values. A rank is at fault once its disputes exceed the tolerated number of faults.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from workflow.averaging.blocks import Block, ClaimKind, Contribution, FaultKind
from workflow.averaging.traits import Division, RuleTraits
from workflow.errors import QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle
from workflow.training.group import Replies
from workflow.training.learner_group import LearnerGroup
from workflow.training.planners import pairs
from workflow.training.planners.disputes import disputing_pairs, first_differences
from workflow.training.reducer_group import ReducerGroup
from workflow.votes.evidence import Evidence
from workflow.votes.poll import majority

MEMORY_S = 3600.0  # for which a dispute counts, and steps are traced after it


class Roles(NamedTuple):
    """The fields of a `Block` that depend on trust."""

    aggregators: tuple[int, ...]
    replicas: int
    traced: bool
    disputes: tuple[tuple[int, int], ...]
    chunk_owners: tuple[tuple[int, ...], ...] = ()


class Trust:
    """Knows how many ranks may be Byzantine, and which have contradicted each other.

    Args:
        driver: The run's shared services.
        learners: Learner membership.
        reducers: Reducer membership.
        rule: Traits of the aggregation rule.
        evidence: Against learners, with voting.
        copies: `reducer.replicas`.
    """

    def __init__(
        self,
        driver: DriverContext,
        learners: LearnerGroup,
        reducers: ReducerGroup,
        *,
        rule: RuleTraits,
        evidence: Evidence | None,
        copies: int,
    ) -> None:
        self._journal, self._now = driver.journal, driver.inbox.now
        self._learners, self._reducers = learners, reducers
        self._rule, self._evidence, self._copies = rule, evidence, copies
        self._disputed_at: dict[tuple[ActorHandle, ActorHandle], float] = {}
        self._traced_until = -math.inf

    def tolerated(self) -> int:
        """Return the number of Byzantine learners that the config still allows for."""
        if self._evidence is not None:
            return self._evidence.left()
        if self._rule.of_sums:
            return 0
        most, stated = (len(self._learners.members) - 1) // 2, self._rule.tolerated_faults
        return most if stated is None else min(most, stated)

    def aside(self) -> dict[str, str]:
        """Return the learners whose disputes no choice of aggregators avoids, with the reasons."""
        if not (disputes := self._disputes()):
            return {}
        if not self._reducers.wanted:
            members = [member.node for member in self._learners.members.values()]
            if len(self._undisputed(members)) > self._faults_among_undisputed():
                return {}
            disputes = pairs.disjoint(disputes)  # both ends leave, so honest ones stay the majority
        return {
            node.name: f"it has a dispute with {other.name}"
            for pair in disputes
            for node, other in (pair, pair[::-1])
            if node.kind == "learner"
        }

    def roles(self, nodes: Sequence[ActorHandle]) -> Roles | None:
        """Return the roles in the next block, or None to wait for further aggregators."""
        traced = self._now() < self._traced_until
        inside = [(a, b) for a, b in self._disputes() if a in nodes and b in nodes]
        disputes = tuple((nodes.index(a), nodes.index(b)) for a, b in inside)
        if self._reducers.wanted:
            return self._roles_of_reducers(nodes, traced)
        trusted, faults = set(self._undisputed(nodes)), self._faults_among_undisputed()
        ranks = tuple(rank for rank, node in enumerate(nodes) if node in trusted)
        if len(ranks) <= faults:
            if disputes and self._learners.expects_learner():
                return None
            return Roles((*range(len(nodes)),), len(nodes), traced, ())  # each relies on itself
        replicas = 2 * faults + 1 if traced else faults + 1  # enough to outvote, or to notice
        return Roles(ranks, min(replicas, len(ranks)), traced, disputes)

    def _roles_of_reducers(self, nodes: Sequence[ActorHandle], traced: bool) -> Roles | None:
        division = self._reducers.division
        ranks = tuple(rank for rank, node in enumerate(nodes) if node.kind == "reducer")
        if division is Division.UNDIVIDED:
            ranks = ranks[: self._copies]
        owners = self._reducers.chunk_owners(nodes) if division is Division.FIXED_CHUNKS else ()
        fewest = min(map(len, owners), default=len(ranks))
        if fewest < majority(self._copies):
            return None
        return Roles(ranks, min(self._copies, len(ranks)), traced, (), owners)

    def finished_steps(self, counts: Sequence[int]) -> int:
        """Return how many steps an honest learner has finished, given what each reports."""
        return min(sorted(counts, reverse=True)[: self.tolerated() + 1], default=0)

    def forged(self, replies: Replies, inputs: Sequence[Contribution], step: int) -> list[str]:
        """Return the voted gradients that most of the ranks that loaded them call forged."""
        named = {r: f.names for r, f in replies.faults.items() if f.kind is FaultKind.FORGED}
        counts = Counter(name for names in named.values() for name in set(names))
        forged = [one.name for one in inputs if counts[one.name] >= majority(len(one.ranks))]
        for rank in named if not (forged or replies.errors or replies.late) else ():
            self._convict(replies.nodes[rank], "it called a sound gradient forged")
        return forged

    def contested(self, replies: Replies) -> bool:
        """Return whether the ranks differ on a gradient, which ballots can resolve."""
        return any(claim.kind is ClaimKind.GRADIENT for claim in first_differences(replies.faults))

    def settle(self, replies: Replies, block: Block) -> bool:
        """Act on differing digests, and return whether the next plan will differ.

        Raises:
            QuorumError: More ranks contradict each other than may be faulty.
        """
        faults = {r: f for r, f in replies.faults.items() if f.kind is FaultKind.DISPUTE}
        done = min(len(replies.results[rank].steps) for rank in faults)
        faults = {r: f for r, f in faults.items() if len(replies.results[r].steps) == done}
        finished = [rank for rank, report in replies.results.items() if len(report.steps) > done]
        step, nodes, known = min(block.steps) + done, replies.nodes, self._disputes()
        found = [
            (nodes[a], nodes[b]) for a, b in disputing_pairs(faults, block.steps[step], finished)
        ]
        if not found and (block.traced or self._evidence is not None):
            return False
        self._traced_until = self._now() + MEMORY_S
        if not block.traced:
            return True  # the cause may lie in values that nobody has hashed
        new = [pair for pair in found if pair not in known]
        self._disputed_at |= dict.fromkeys(found, self._now())
        for node in pairs.cover(new, nodes[::-1]):
            against = sorted(other.name for other in pairs.opponents(new, node))
            self._journal.write("reduce/disputed", step=step, learner=node.name, by=against)
        return self._judge(nodes, step) or bool(new)

    def _disputes(self) -> list[tuple[ActorHandle, ActorHandle]]:
        """Return the recent disputes between present actors."""
        if self._disputed_at:
            present = {*(m.node for m in self._learners.members.values()), *self._reducers.nodes}
            self._disputed_at = {
                pair: at
                for pair, at in self._disputed_at.items()
                if present.issuperset(pair) and self._now() - at < MEMORY_S
            }
        return [*self._disputed_at]

    def _outvoted(self, node: ActorHandle) -> bool:
        return self._evidence is not None and node.name in self._evidence.excluded

    def _undisputed(self, nodes: Sequence[ActorHandle]) -> list[ActorHandle]:
        disputed = {node for pair in self._disputes() for node in pair}
        return [node for node in nodes if node not in disputed and not self._outvoted(node)]

    def _faults_among_undisputed(self) -> int:
        counted = [pair for pair in self._disputes() if not any(map(self._outvoted, pair))]
        return max(0, self.tolerated() - len(pairs.disjoint(counted)))

    def _judge(self, nodes: Sequence[ActorHandle], step: int) -> bool:
        """Convict the ranks that must be faulty, and return whether there are any."""
        for node in nodes:
            if self._outvoted(node) and pairs.opponents(self._disputes(), node):
                self._convict(node, "it was outvoted, and still contradicts other learners")
        disputes, allowed = self._disputes(), max(1, self.tolerated())
        if self._reducers.wanted:
            limits = {"learner": allowed, "reducer": max(1, (self._copies - 1) // 2)}
            kinds = {
                n: Counter(other.kind for other in pairs.opponents(disputes, n)) for n in nodes
            }
            guilty = [n for n in nodes if any(kinds[n][k] > most for k, most in limits.items())]
        else:
            guilty = [node for node in nodes if pairs.must_be_faulty(disputes, node, allowed)]
        if any(a in guilty and b in guilty for a, b in disputes) and 2 * len(guilty) > len(
            [node for node in nodes if node.kind == guilty[-1].kind]
        ):
            raise QuorumError(self._no_majority(guilty, step))
        for node in sorted(guilty, key=lambda one: -len(pairs.opponents(disputes, one))):
            if against := sorted(other.name for other in pairs.opponents(self._disputes(), node)):
                self._convict(node, f"what it sent was contradicted by {', '.join(against)}")
        return bool(guilty)

    def _no_majority(self, guilty: Sequence[ActorHandle], step: int) -> str:
        names = ", ".join(node.name for node in guilty)
        if self._reducers.wanted:
            return (
                f"reducer.replicas: in training step {step}, fewer than {majority(self._copies)} "
                f"reducers computed the same update ({names} differ). Their machines differ, "
                "or too many are faulty. Raise reducer.replicas, or check their hosts."
            )
        return (
            f"In training step {step}, {names} contradict each other, which are more learners than "
            "may be faulty. Check that reducer.rule is deterministic and that their machines are "
            "alike."
        )

    def _convict(self, node: ActorHandle, why: str) -> None:
        if node.kind == "learner":
            self._learners.blame(node, why)
        elif node in self._reducers.nodes:
            self._learners.name(node.name, why)
            self._reducers.exclude(node, why)
