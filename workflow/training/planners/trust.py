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
from workflow.training.membership.learner_group import LearnerGroup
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
        self._journal = driver.journal
        self._now = driver.dispatcher.now
        self._learners = learners
        self._reducers = reducers
        self._rule = rule
        self._evidence = evidence
        self._copies = copies
        self._disputed_at: dict[tuple[ActorHandle, ActorHandle], float] = {}
        self._traced_until = -math.inf

    def tolerated(self) -> int:
        """Return the number of Byzantine learners that the config still allows for."""
        if self._evidence is not None:
            return self._evidence.left()
        return self._rule.faults_among(len(self._learners.members))

    def aside(self) -> dict[str, str]:
        """Return the learners whose disputes no choice of aggregators avoids, with the reasons."""
        disputes = self._disputes()
        if not disputes:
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
        trusted = set(self._undisputed(nodes))
        faults = self._faults_among_undisputed()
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
        forged = [c.name for c in inputs if counts[c.name] >= majority(len(c.ranks))]
        all_replied = not (replies.errors or replies.late)
        if all_replied and not forged:
            for rank in named:
                self._remove(replies.nodes[rank], "it called a sound gradient forged")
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
        step = min(block.steps) + done
        nodes = replies.nodes
        known = self._disputes()
        disputing = disputing_pairs(faults, block.steps[step], finished)
        found = [(nodes[a], nodes[b]) for a, b in disputing]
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
        return self._remove_faulty(nodes, step) or bool(new)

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

    def _remove_faulty(self, nodes: Sequence[ActorHandle], step: int) -> bool:
        """Remove the ranks that must be faulty, and return whether there are any."""
        for node in nodes:
            if self._outvoted(node) and pairs.opponents(self._disputes(), node):
                self._remove(node, "it was outvoted, and still contradicts other learners")
        disputes = self._disputes()
        faulty = [node for node in nodes if self._must_be_faulty(node, disputes)]
        if any(a in faulty and b in faulty for a, b in disputes):
            of_that_kind = [node for node in nodes if node.kind == faulty[-1].kind]
            if 2 * len(faulty) > len(of_that_kind):
                raise QuorumError(self._no_majority(faulty, step))
        # Removing the most disputed rank first may leave others without any dispute.
        for node in sorted(faulty, key=lambda node: -len(pairs.opponents(disputes, node))):
            against = sorted(other.name for other in pairs.opponents(self._disputes(), node))
            if against:
                self._remove(node, f"what it sent was contradicted by {', '.join(against)}")
        return bool(faulty)

    def _must_be_faulty(
        self, node: ActorHandle, disputes: Sequence[tuple[ActorHandle, ActorHandle]]
    ) -> bool:
        """Return whether more ranks contradict this one than may be faulty."""
        faulty_learners = max(1, self.tolerated())
        if not self._reducers.wanted:
            return pairs.must_be_faulty(disputes, node, faulty_learners)
        faulty_reducers = max(1, (self._copies - 1) // 2)
        opponents = Counter(other.kind for other in pairs.opponents(disputes, node))
        return opponents["learner"] > faulty_learners or opponents["reducer"] > faulty_reducers

    def _no_majority(self, faulty: Sequence[ActorHandle], step: int) -> str:
        names = ", ".join(node.name for node in faulty)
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

    def _remove(self, node: ActorHandle, why: str) -> None:
        if node.kind == "learner":
            self._learners.blame(node, why)
        elif node in self._reducers.nodes:
            self._learners.add_suspect(node.name, why)
            self._reducers.exclude(node, why)
