"""Ballots: the digests that a learner reports before it sends a gradient."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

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


@dataclass(frozen=True, kw_only=True)
class Basis:
    """What a learner would compute a gradient with. It reports this before each vote."""

    weights: str  # digest
    environment: str  # fingerprint of its software, processor and threads

    @classmethod
    def of(cls, reply: Basis | Mapping[str, str]) -> Basis:
        """Convert the mapping that a learner plug-in's `basis` method returns."""
        if isinstance(reply, Basis):
            return reply
        return cls(weights=reply["weights"], environment=reply["environment"])


@dataclass(frozen=True, kw_only=True)
class BallotReport:
    """What a learner reports to the driver about a gradient that it computed for a vote.

    Attributes:
        weights: The digest of the weights that it used.
        data: The digest of the micro-batch that it used.
        environment: The fingerprint of its software, processor and threads.
        digest: The digest of the gradient.
        finite: Whether all values of the gradient are finite.
        norm: The gradient's Euclidean norm; NaN if the learner does not report it.
        loss: The loss terms, including "total".
        busy_s: The duration of the computation.
    """

    weights: str
    data: str
    environment: str
    digest: str
    finite: bool
    norm: float
    loss: Mapping[str, float]
    busy_s: float

    @classmethod
    def of(cls, reply: BallotReport | Mapping[str, Any]) -> BallotReport:
        """Convert the metrics that a learner plug-in's `vote` method returns."""
        if isinstance(reply, BallotReport):
            return reply
        return cls(
            weights=reply["weights"],
            data=reply["data"],
            environment=reply["environment"],
            digest=reply["digest"],
            finite=reply["finite"],
            norm=reply.get("norm", math.nan),
            loss=reply["loss"],
            busy_s=reply["busy_s"],
        )

    def ballot(self, *, learner: str, step: int, part: int) -> Ballot:
        """Return the ballot. The driver names the voter and the task, so neither can be forged."""
        return Ballot(
            learner=learner,
            step=step,
            part=part,
            weights=self.weights,
            data=self.data,
            environment=self.environment,
            digest=self.digest,
            finite=self.finite,
        )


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
