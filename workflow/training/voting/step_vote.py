"""The state of one training step's vote, and the result that follows from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from workflow.runtime.executor import ActorFuture
from workflow.training.replay.batch_scheduler import PreparedStep
from workflow.votes.ballots import BallotFault, BallotReport, Basis
from workflow.votes.poll import PollStatus, majority
from workflow.votes.rounds import Task, VotingRound

Pair = tuple[int, str, str]  # the position of a micro-batch, and two learners that computed it


@dataclass(frozen=True, kw_only=True)
class VoteResult:
    """The outcome of a step's vote, keyed by micro-batch name ("part-0").

    Attributes:
        gradients: The calls whose payloads are the winning gradients.
        losses: The total loss that each winner reported.
        digests: The digest of each winning gradient; "" if learners disagree or none computed it.
        unverified: Micro-batches whose gradient is uncontested, but has too few votes.
        spoilt: Micro-batches for which a majority reported a non-finite gradient.
    """

    gradients: Mapping[str, ActorFuture]
    losses: Mapping[str, float]
    digests: Mapping[str, str]
    unverified: frozenset[str]
    spoilt: frozenset[str] = frozenset()

    def whole(self) -> bool:
        """Return whether a majority verified each gradient or reported it as non-finite."""
        decided = {name for name, digest in self.digests.items() if digest}
        return decided | self.spoilt == self.digests.keys() and not self.unverified


class Reply(NamedTuple):
    """A learner's completed `vote` call, whose payload is the gradient, and its report."""

    call: ActorFuture
    report: BallotReport


@dataclass
class StepVote:
    """The votes of one step. Times are seconds on the dispatcher's clock.

    Attributes:
        prepared: The step's micro-batches.
        decided: Called with the result.
        parts: Micro-batch indices. Tasks and polls refer to positions in this list.
        basis: The weights and environment of each learner that was asked; None until it replies.
        round: The polls; None until a majority agrees on the weights.
        open: The ballots that were requested and have not arrived.
        replies: The ballots that have arrived.
        began: When the wait for enough learners started.
        since: When the latest ballot was requested.
        asked_at: When each ballot was requested.
        concluded: Whether all polls have finished, so that further ballots are only evidence.
        short_with: The learners that were too few for a majority, while waiting for more.
        near: The winner within the tolerance, if any, at each position that was compared.
        distances: The relative distances between gradients, as far as they were measured.
        over: Whether the step has been committed or abandoned.
    """

    prepared: PreparedStep
    decided: Callable[[VoteResult], None]
    parts: list[int]
    basis: dict[str, Basis | None] = field(default_factory=dict)
    round: VotingRound | None = None
    open: dict[Task, ActorFuture] = field(default_factory=dict)
    replies: dict[Task, Reply] = field(default_factory=dict)
    began: float = 0.0
    since: float = 0.0
    asked_at: dict[Task, float] = field(default_factory=dict)
    concluded: bool = False
    short_with: set[str] | None = None
    near: dict[int, Task | None] = field(default_factory=dict)
    distances: dict[Pair, float] = field(default_factory=dict)
    over: bool = False

    def undecided(self) -> bool:
        """Return whether further ballots can still change the result."""
        return not (self.concluded or self.over)

    def known_bases(self) -> dict[str, Basis]:
        """Return the weights and environments of the learners that have reported them."""
        return {name: basis for name, basis in self.basis.items() if basis is not None}


def micro_batch_name(part: int) -> str:
    """Return the name that identifies a micro-batch in gradients and result metadata."""
    return f"part-{part}"


def vote_result(vote: StepVote) -> VoteResult:
    """Return the result so far. Micro-batches without a gradient count as missing."""
    winners: dict[str, Reply] = {}
    unverified: set[str] = set()
    not_finite: set[str] = set()
    polls = [] if vote.round is None else vote.round.polls
    for poll in polls:
        name = micro_batch_name(vote.parts[poll.part])
        approximate_winner = vote.near.get(poll.part)
        if approximate_winner is not None:
            winners[name] = vote.replies[approximate_winner]
        elif poll.standing is PollStatus.LOST:
            if list(poll.faults.values()).count(BallotFault.NOT_FINITE) >= majority(poll.copies):
                not_finite.add(name)
        else:
            winners[name] = vote.replies[poll.source, poll.part]
            if poll.standing is PollStatus.UNVERIFIED and poll.copies > 1:
                unverified.add(name)
    digests = {micro_batch_name(part): "" for part in vote.parts}
    digests |= {name: reply.report.digest for name, reply in winners.items()}
    return VoteResult(
        gradients={name: reply.call for name, reply in winners.items()},
        losses={name: reply.report.loss["total"] for name, reply in winners.items()},
        digests=digests,
        unverified=frozenset(unverified),
        spoilt=frozenset(not_finite),
    )
