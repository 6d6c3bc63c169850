"""Ballots: what a learner says about the gradient that it computed, before it sends it."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from workflow.votes.manifest import Manifest


class BallotFault(enum.Enum):
    """Why a learner has no vote on a part, or lost it."""

    LOST = "did not answer"
    WEIGHTS = "weights desynchronised"
    DATA = "data path: other data than was dealt"
    ENVIRONMENT = "environment: other software or processor"
    NOT_FINITE = "not finite"
    OUTVOTED = "compute fault or lie: same inputs, another gradient"
    PAYLOAD = "lie: the payload is not what its digest says"
    TWO_BALLOTS = "lie: two unlike ballots for one part"


PROVEN = frozenset({BallotFault.PAYLOAD, BallotFault.TWO_BALLOTS})  # no honest learner can do these


@dataclass(frozen=True, kw_only=True)
class Ballot:
    """One learner on one part. 32 hexadecimal digits stand for each set of arrays."""

    learner: str
    step: int
    part: int
    weights: str  # digest of those it used
    data: str  # digest of the batch it used
    environment: str
    digest: str  # of the gradient
    finite: bool = True


def ballot_problem(ballot: Ballot, manifest: Manifest) -> BallotFault | None:
    """Why a ballot is no vote: it is about something else than what was dealt.

    What was dealt stands in the manifest and not in other ballots, so that a lying majority cannot
    make an honest learner look as if it had the wrong data.
    """
    if ballot.weights != manifest.weights:
        return BallotFault.WEIGHTS
    if ballot.data != manifest.parts[ballot.part].data:
        return BallotFault.DATA
    if manifest.environment not in ("", ballot.environment):
        return BallotFault.ENVIRONMENT
    return None if ballot.finite else BallotFault.NOT_FINITE
