"""Released functions on a vote whose replies are dictionaries instead of dataclasses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from workflow.training.voting import assignment, step_vote
from workflow.training.voting.step_vote import Reply, StepVote, VoteResult
from workflow.votes.ballots import BallotReport, Basis

# The result of a vote depends on none of these.
_UNREPORTED = {"weights": "", "data": "", "environment": "", "finite": True, "busy_s": 0.0}


def majority_environment(
    vote: StepVote, used: Sequence[str], *, least: int
) -> tuple[str, list[str]]:
    """Return the most common environment and the voters: its learners, or all if too few."""
    bases = {name: _basis(reply) for name, reply in vote.basis.items()}
    return assignment.majority_environment(replace(vote, basis=bases), used, least=least)


def vote_result(vote: StepVote) -> VoteResult:
    """Return the result so far. Micro-batches without a gradient count as missing."""
    replies = {task: Reply(call, _report(reply)) for task, (call, reply) in vote.replies.items()}
    return step_vote.vote_result(replace(vote, replies=replies))


def _basis(reply: Any) -> Basis | None:
    if isinstance(reply, Basis):
        return reply
    return Basis.of({"weights": "", **reply}) if reply else None


def _report(reply: Any) -> BallotReport:
    return reply if isinstance(reply, BallotReport) else BallotReport.of({**_UNREPORTED, **reply})
