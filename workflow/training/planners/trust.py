"""Choose the ranks that aggregate, and settle disputes between them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from workflow.averaging.blocks import Contribution, FaultKind, first_dispute
from workflow.averaging.traits import RuleTraits
from workflow.errors import QuorumError
from workflow.runtime.executor import ActorHandle
from workflow.state.journal import Journal
from workflow.training.group import Replies
from workflow.training.learner_group import LearnerGroup
from workflow.training.reducer_group import ReducerGroup
from workflow.votes.evidence import Evidence
from workflow.votes.poll import majority

BARRED_STEPS = 1000  # after a learner's chunk of an update was disputed


class Trust:
    """Knows how many ranks may be Byzantine, and which have given cause for doubt.

    Args:
        journal: The run's journal.
        learners: Learner membership.
        reducers: Reducer membership.
        rule: Traits of the aggregation rule.
        evidence: Against learners, with voting.
        copies: `reducer.replicas`.
        suspects: Receives the actors that are named.
    """

    def __init__(
        self,
        journal: Journal,
        learners: LearnerGroup,
        reducers: ReducerGroup,
        *,
        rule: RuleTraits,
        evidence: Evidence | None,
        copies: int,
        suspects: dict[str, str],
    ) -> None:
        self._journal, self._learners, self._reducers = journal, learners, reducers
        self._rule, self._evidence, self._copies, self._suspects = rule, evidence, copies, suspects
        self._barred: dict[str, int] = {}  # the step from which a learner may aggregate again

    def tolerated(self) -> int:
        """Return the number of Byzantine learners that the config still allows for."""
        if self._evidence is not None:
            return self._evidence.left()
        if self._rule.of_sums:
            return 0
        stated = self._rule.tolerated_faults
        return (len(self._learners.members) - 1) // 2 if stated is None else stated

    def roles(self, nodes: Sequence[ActorHandle], step: int) -> tuple[tuple[int, ...], int] | None:
        """Return `Block.aggregators` and `Block.replicas`, or None if reducers are missing."""
        if self._reducers.wanted:
            ranks = tuple(rank for rank, node in enumerate(nodes) if node.kind == "reducer")
            enough = len(ranks) >= majority(self._copies)
            return (ranks, min(self._copies, len(ranks))) if enough else None
        distrusted = {name for name, until in self._barred.items() if step < until}
        distrusted.update(self._evidence.excluded if self._evidence else ())
        ranks = tuple(rank for rank, node in enumerate(nodes) if node.name not in distrusted)
        if len(ranks) > self.tolerated():
            return ranks, self.tolerated() + 1
        return (*range(len(nodes)),), len(nodes)  # each learner relies on itself alone

    def finished_steps(self, counts: Sequence[int]) -> int:
        """Return how many steps an honest learner has finished, given what each reports."""
        return min(sorted(counts, reverse=True)[: self.tolerated() + 1], default=0)

    def forged(self, replies: Replies, inputs: Sequence[Contribution], step: int) -> list[str]:
        """Return the voted gradients that most of the ranks that loaded them call forged."""
        named = {r: f.names for r, f in replies.faults.items() if f.kind is FaultKind.FORGED}
        counts = Counter(name for names in named.values() for name in set(names))
        forged = [one.name for one in inputs if counts[one.name] >= majority(len(one.ranks))]
        for rank in named if not (forged or replies.errors or replies.late) else ():
            self._distrust(replies.nodes[rank], step, "it called a sound gradient forged")
        return forged

    def contested(self, replies: Replies) -> bool:
        """Return whether the ranks differ on a gradient, which ballots can resolve."""
        dispute = first_dispute(replies.faults)
        return dispute is not None and dispute[0].part is not None

    def settle(self, replies: Replies, step: int) -> bool:
        """Act on a disputed update, and return whether the next plan will differ.

        Raises:
            QuorumError: All reducers took part, and no majority of them agrees.
        """
        if (dispute := first_dispute(replies.faults)) is None:
            return False
        (_, owners), digests = dispute
        nodes, votes = replies.nodes, Counter(digests[r] for r in owners if r in digests)
        right, count = votes.most_common(1)[0] if votes else ("", 0)
        if not self._reducers.wanted and len(owners) < len(nodes):
            against = [nodes[r].name for r, d in digests.items() if d != digests.get(owners[0])]
            sender = nodes[owners[0]]
            self._journal.write("reduce/disputed", step=step, learner=sender.name, by=against)
            why = f"its shard of the update was contradicted by {', '.join(against)}"
            self._distrust(
                sender, step, why
            )  # the accusers may lie, so its gradients are still used
            return True
        if count >= majority(self._copies if self._reducers.wanted else len(owners)):
            why = "its update differs from that of the majority"
            for node in (nodes[rank] for rank, digest in digests.items() if digest != right):
                if node.kind == "reducer":
                    self._distrust(node, step, why)
                elif digests.get(owners[0]) == right:  # otherwise it was deceived
                    self._suspects[node.name] = why
                    self._learners.replace_diverged(node.name, step, why)
            return True
        present = sum(node.kind == "reducer" for node in nodes)
        if 0 < present == len(self._reducers.nodes) and votes.total() == len(owners):
            results = {nodes[rank].name: digests[rank] for rank in owners}
            raise QuorumError(
                f"reducer.replicas: in training step {step}, fewer than {majority(self._copies)} "
                f"reducers computed the same update (results: {results}). Their machines differ, "
                "or too many are faulty. Raise reducer.replicas, or check their hosts."
            )
        return False

    def _distrust(self, node: ActorHandle, step: int, why: str) -> None:
        self._suspects[node.name] = why
        if node.kind != "reducer":
            self._barred[node.name] = step + BARRED_STEPS
        elif node in self._reducers.nodes:
            self._reducers.exclude(node, why)
