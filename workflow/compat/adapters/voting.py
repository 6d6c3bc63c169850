"""The released parts of voting that take dictionaries instead of dataclasses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from workflow.training.voting import VoteCoordinator, assignment, step_vote
from workflow.training.voting.step_vote import Reply, StepVote, VoteResult
from workflow.votes.ballots import BallotReport, Basis
from workflow.votes.manifest import MicroBatchSpec

# The result of a vote depends on none of these.
_UNREPORTED = {"weights": "", "data": "", "environment": "", "finite": True, "busy_s": 0.0}


class Voting(VoteCoordinator):
    """A coordinator that is given the metadata of `VotedReducer.reduce`."""

    def accepts(self, receipt: Mapping[str, Any]) -> bool:
        """Return whether all gradients matched their digests; request replacements if not."""
        return self.confirm(receipt["forged"])


def micro_batch_spec(manifest: Mapping[str, Any]) -> MicroBatchSpec:
    """Build a micro-batch's spec from the dictionary that a replay shard returns."""
    samples = tuple(tuple(key) for key in manifest["rows"])
    return MicroBatchSpec(data=manifest["digest"], rows=samples)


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
