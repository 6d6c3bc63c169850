"""Ballots: the digests that a learner reports before it sends a gradient."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from workflow.votes.manifest import Manifest


class BallotFault(enum.Enum):
    """The reason why a learner's vote is absent, invalid or overruled."""

    LOST = "did not answer"
    WEIGHTS = "weights desynchronised"
    DATA = "data path: other data than was dealt"
    ENVIRONMENT = "environment: other software or processor"
    NOT_FINITE = "not finite"
    OUTVOTED = "compute fault or lie: same inputs, another gradient"
    PAYLOAD = "lie: the payload is not what its digest says"
    TWO_BALLOTS = "lie: two unlike ballots for one part"


PROVEN = frozenset({BallotFault.PAYLOAD, BallotFault.TWO_BALLOTS})  # impossible for honest learners


@dataclass(frozen=True, kw_only=True)
class Ballot:
    """One learner's vote on one micro-batch. Digests have 32 hexadecimal digits."""

    learner: str
    step: int
    part: int
    weights: str  # digest of the weights it used
    data: str  # digest of the batch it used
    environment: str
    digest: str  # of the gradient
    finite: bool = True


def ballot_problem(ballot: Ballot, manifest: Manifest) -> BallotFault | None:
    """Return why a ballot is invalid, or None if it is valid.

    Ballots are checked against the manifest, not against each other, so that a Byzantine majority
    cannot make an honest learner appear to have used the wrong data.
    """
    if ballot.weights != manifest.weights:
        return BallotFault.WEIGHTS
    if ballot.data != manifest.parts[ballot.part].data:
        return BallotFault.DATA
    if manifest.environment not in ("", ballot.environment):
        return BallotFault.ENVIRONMENT
    return None if ballot.finite else BallotFault.NOT_FINITE
