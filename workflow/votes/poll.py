"""Count the ballots for one micro-batch, in any order of arrival.

A digest needs an absolute majority of r, not of the learners present, so a crash can delay the
correct result but cannot make a wrong one win. If at most (r - 1) / 2 of the assigned learners are
Byzantine, the winner is bitwise equal to the honest gradient.

Given a bound q on Byzantine workers (`max_byzantine`), a contested vote is escalated: more learners
are asked until q + 1 agree, at least one of which is honest. Unresponsive learners are replaced,
since they might have disagreed. Attackers then win only micro-batches assigned exclusively to them.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from workflow.votes.ballots import PROVEN, Ballot, BallotFault

NO_VOTES = ("", 0)  # no digest, no votes


class PollStatus(enum.Enum):
    """The verification status of a micro-batch's gradient."""

    VERIFIED = "verified"  # a majority of r agree bitwise
    UNVERIFIED = "unverified"  # uncontested, but with too few votes
    LOST = "lost"  # no votes, or an unresolved disagreement


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The outcome of a poll."""

    part: int
    standing: PollStatus
    digest: str  # of the gradient; empty when lost
    source: str  # the learner that supplied the gradient
    votes: Mapping[str, str]  # learner -> digest
    faults: Mapping[str, BallotFault]  # learners without a valid vote, or outvoted


@dataclass
class Poll:
    """The vote on one micro-batch. `assigned` lists the learners asked, in order."""

    part: int
    copies: int  # r
    assigned: list[str]
    max_byzantine: int = 0  # q; 0 disables escalation, so a majority of r is enough
    votes: dict[str, str] = field(default_factory=dict)  # learner -> digest
    faults: dict[str, BallotFault] = field(default_factory=dict)  # learners without a valid vote
    unreachable: set[str] = field(default_factory=set)  # voted, but cannot supply the gradient
    closing: bool = False  # no more learners will be asked
    source: str = ""  # the learner that supplied the gradient
    digest: str = ""  # of the supplied gradient
    standing: PollStatus = PollStatus.LOST

    def add_ballot(self, ballot: Ballot, why: BallotFault | None) -> None:
        """Count a ballot, even a late one. `why` is its fault, or None if it is valid."""
        name = ballot.learner
        if name not in self.assigned or self.faults.get(name) in PROVEN:
            return
        if self.votes.get(name, ballot.digest) != ballot.digest:
            self.drop(name, BallotFault.TWO_BALLOTS)
        elif why is not None:
            self.drop(name, why)
        else:
            self.faults.pop(name, None)
            self.votes[name] = ballot.digest

    def drop(self, name: str, why: BallotFault) -> None:
        """Discard a learner's vote and record the fault."""
        if name in self.assigned and self.faults.get(name) not in PROVEN:
            self.votes.pop(name, None)
            self.faults[name] = why

    def lose(self, name: str) -> None:
        """Mark a learner as dead or late. Its vote counts, but it cannot supply the gradient."""
        if name in self.votes:
            self.unreachable.add(name)
        else:
            self.drop(name, BallotFault.LOST)

    def settle(self, source: str) -> None:
        """Accept the gradient from `source`. Later ballots serve only as evidence."""
        verified = self.copies > 1 and self.winner() != ""
        self.standing = PollStatus.VERIFIED if verified else PollStatus.UNVERIFIED
        self.source, self.digest = source, self.votes[source]

    # ------------------------------------------------------------ counting

    def pending(self) -> list[str]:
        """Return the learners that were asked and have not replied."""
        return [
            name for name in self.assigned if name not in self.votes and name not in self.faults
        ]

    def winner(self) -> str:
        """Return the winning digest, or "" if there is none yet."""
        digest, count = self._leader()
        if count < self._needed(0):
            return ""
        return (
            digest if count > self.max_byzantine or not (self.pending() or self._missing()) else ""
        )

    def wanted(self) -> str:
        """Return the digest to fetch: the winner or, when closing, an uncontested one."""
        made = set(self.votes.values())
        return self.winner() or (made.pop() if self.closing and len(made) == 1 else "")

    def sources(self) -> list[str]:
        """Return the learners that can supply the chosen gradient."""
        wanted = self.wanted()
        return [
            n for n, digest in self.votes.items() if digest == wanted and n not in self.unreachable
        ]

    def short_of(self) -> int:
        """Return how many more learners are needed for a winner that can be fetched."""
        if self.winner():
            return 0 if self.sources() or self.pending() else 1
        hope, more, missing = self._leader()[1] + len(self.pending()), 0, self._missing()
        while hope + more < self._needed(more) or (
            hope + more <= self.max_byzantine and more < missing
        ):
            more += 1
        if self.max_byzantine and self._contested():  # ask enough to decide it however they vote
            more = max(more, 2 * self.max_byzantine + 1 - len(self.assigned) + len(self.faults))
        return more

    def verdict(self) -> Verdict:
        """Return the outcome, counting pending learners as lost."""
        against = {n: BallotFault.OUTVOTED for n, d in self.votes.items() if d != self.digest}
        return Verdict(
            part=self.part,
            standing=self.standing,
            digest=self.digest,
            source=self.source,
            votes=dict(self.votes),
            faults=self.faults
            | dict.fromkeys(self.pending(), BallotFault.LOST)
            | (against if self.standing is PollStatus.VERIFIED else {}),
        )

    def _needed(self, more: int) -> int:
        """Return the votes needed to win if `more` additional learners were asked."""
        needed = majority(max(self.copies, len(self.assigned) - len(self.faults) + more))
        return max(needed, self.max_byzantine + 1) if self._contested() else needed

    def _contested(self) -> bool:
        return len(set(self.votes.values())) > 1

    def _missing(self) -> int:
        """Count the lost ballots that must be replaced because they might have disagreed.

        This is 0 without redundancy, or when no other learner is available.
        """
        lost = [*self.faults.values()].count(BallotFault.LOST)
        asked = len(self.assigned) - lost
        return max(0, self.copies - asked) if self.copies > 1 and not self.closing else 0

    def _leader(self) -> tuple[str, int]:
        votes = list(self.votes.values())
        return max(
            ((digest, votes.count(digest)) for digest in set(votes)),
            key=_by_votes,
            default=NO_VOTES,
        )


def _by_votes(counted: tuple[str, int]) -> tuple[int, str]:
    return counted[1], counted[0]


def majority(r: int) -> int:
    """Return the smallest majority of r voters."""
    return r // 2 + 1


def disagreements(votes: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of learners that voted for different digests."""
    if len(set(votes.values())) > 1:
        for first, second in itertools.combinations(sorted(votes), 2):
            if votes[first] != votes[second]:
                yield first, second
