"""Turn a finished vote into evidence, journal events and exclusions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence

from workflow.errors import ConsequentLoss
from workflow.runtime.dispatcher import DriverContext
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.voting.step_vote import Pair, StepVote
from workflow.votes.ballots import BallotFault
from workflow.votes.evidence import Evidence
from workflow.votes.poll import PollStatus, Verdict

MAX_RESYNCHRONISATIONS = 2  # of a learner's weights, before it is excluded as Byzantine


class FaultRecorder:
    """Records the faults that votes reveal.

    Args:
        driver: Provides the journal.
        learners: The run's learners; those with other weights are replaced.
        evidence: Receives the verdicts, and decides on exclusions.
        tolerance: The relative distance up to which a disagreement is no fault.
        suspects: Receives the reason for each excluded learner.
    """

    def __init__(
        self,
        driver: DriverContext,
        learners: LearnerGroup,
        evidence: Evidence,
        *,
        tolerance: float,
        suspects: dict[str, str],
    ) -> None:
        self._journal = driver.journal
        self._learners = learners
        self._evidence = evidence
        self._tolerance = tolerance
        self._suspects = suspects
        self._weight_mismatches: Counter[str] = Counter()  # by learner

    def record(self, vote: StepVote) -> None:
        """Record a vote whose ballots have all arrived."""
        assert vote.round is not None
        manifest = vote.round.manifest
        verdicts = vote.round.verdicts()
        close = {pair for pair, distance in vote.distances.items() if distance <= self._tolerance}
        on_probation = vote.round.probation_ballots.values()
        excluded = self._evidence.take(manifest, verdicts, on_probation, close)
        for verdict in verdicts:
            faults = _faults_beyond_tolerance(verdict, close)
            redundant = manifest.copies[verdict.part] > 1
            if faults or (redundant and verdict.standing is not PollStatus.VERIFIED):
                self._journal.write(
                    "vote/fault",
                    step=manifest.step,
                    part=vote.parts[verdict.part],
                    standing=verdict.standing.value,
                    votes=dict(verdict.votes),
                    faults=faults,
                )
        excluded |= self._resynchronise(vote, verdicts)
        for name, why in excluded.items():
            self._journal.write("vote/excluded", step=manifest.step, learner=name, why=why)
            self._suspects[name] = why

    def _resynchronise(self, vote: StepVote, verdicts: Sequence[Verdict]) -> dict[str, str]:
        """Replace the learners that used other weights; return those newly excluded for it."""
        positions = {
            name: verdict.part
            for verdict in verdicts
            for name, fault in verdict.faults.items()
            if fault is BallotFault.WEIGHTS
        }
        step = vote.prepared.step
        excluded: dict[str, str] = {}
        for name, position in positions.items():
            self._weight_mismatches[name] += 1
            if self._weight_mismatches[name] > MAX_RESYNCHRONISATIONS:
                excluded |= self._evidence.exclude(name, step, BallotFault.WEIGHTS.value)
            actor = vote.replies[name, position].call.node
            self._learners.lose(actor, ConsequentLoss("its weights differ from the majority's"))
        return excluded


def _faults_beyond_tolerance(verdict: Verdict, close: Container[Pair]) -> dict[str, str]:
    """Describe a verdict's faults, omitting learners that were outvoted by a close gradient."""
    faults = {}
    for name, fault in verdict.faults.items():
        agrees_with_winner = (verdict.part, name, verdict.source) in close
        if not (fault is BallotFault.OUTVOTED and agrees_with_winner):
            faults[name] = fault.value
    return faults
