"""The poll of one part: ballots in, in any order; a verdict out.

A digest wins with an absolute majority of r, never of those who are there: so a crash can delay a
right value, and never make a wrong one win. With at most (r - 1) / 2 liars among the learners that
a part was dealt to, the winner is what an honest learner computes, bit for bit.

Where it is said how many may lie (`liars`, q), a contested part is settled: once two ballots differ
more learners are asked, until q + 1 agree, one of whom must be honest. And who does not answer is
replaced, as it might have contradicted. Then liars win only a part that was dealt to nobody else.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from workflow.votes.ballots import PROVEN, Ballot, BallotFault

NOBODY = ("", 0)  # no digest, no votes


class PollStatus(enum.Enum):
    """What is known of a part's gradient."""

    VERIFIED = "verified"  # a majority of r made it, bit for bit
    UNVERIFIED = "unverified"  # nobody contradicts it, but too few made it
    LOST = "lost"  # nobody made it, or those who did disagree


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The end of a poll."""

    part: int
    standing: PollStatus
    digest: str  # of the gradient; empty when lost
    source: str  # who sent it
    votes: Mapping[str, str]  # learner -> digest
    faults: Mapping[str, BallotFault]  # of those without a vote, and of the outvoted


@dataclass
class Poll:
    """Counts. `dealt` are the learners that were asked, in order."""

    part: int
    copies: int  # r
    dealt: list[str]
    liars: int = 0  # q; 0: contested parts are not settled, the majority of r is enough
    votes: dict[str, str] = field(default_factory=dict)  # learner -> digest
    faults: dict[str, BallotFault] = field(default_factory=dict)  # who has no vote
    dumb: set[str] = field(default_factory=set)  # voted, but cannot send what it voted for
    closing: bool = False  # nobody else will be asked
    source: str = ""  # who sent it
    digest: str = ""  # of what was sent
    standing: PollStatus = PollStatus.LOST

    def hear(self, ballot: Ballot, why: BallotFault | None) -> None:
        """Count a ballot; `why` it is no vote, if it is none. A late one counts like any other."""
        name = ballot.learner
        if name not in self.dealt or self.faults.get(name) in PROVEN:
            return
        if self.votes.get(name, ballot.digest) != ballot.digest:
            self.drop(name, BallotFault.TWO_BALLOTS)
        elif why is not None:
            self.drop(name, why)
        else:
            self.faults.pop(name, None)
            self.votes[name] = ballot.digest

    def drop(self, name: str, why: BallotFault) -> None:
        """It has no vote here (any more)."""
        if name in self.dealt and self.faults.get(name) not in PROVEN:
            self.votes.pop(name, None)
            self.faults[name] = why

    def lose(self, name: str) -> None:
        """It is gone or too late. What it voted for stands, but others must send it."""
        if name in self.votes:
            self.dumb.add(name)
        else:
            self.drop(name, BallotFault.LOST)

    def settle(self, source: str) -> None:
        """It was sent. Ballots that come now are evidence, and change the part no more."""
        verified = self.copies > 1 and self.winner() != ""
        self.standing = PollStatus.VERIFIED if verified else PollStatus.UNVERIFIED
        self.source, self.digest = source, self.votes[source]

    # ------------------------------------------------------------ counting

    def pending(self) -> list[str]:
        """Those that were asked and have not answered."""
        return [name for name in self.dealt if name not in self.votes and name not in self.faults]

    def winner(self) -> str:
        """The digest with a majority, or nothing."""
        digest, count = self._leader()
        if count < self._needed(0):
            return ""
        return digest if count > self.liars or not (self.pending() or self._missing()) else ""

    def wanted(self) -> str:
        """The digest to be sent: the winner, or at the end one that nobody contradicts."""
        made = set(self.votes.values())
        return self.winner() or (made.pop() if self.closing and len(made) == 1 else "")

    def sources(self) -> list[str]:
        """Who can send what is wanted."""
        wanted = self.wanted()
        return [n for n, digest in self.votes.items() if digest == wanted and n not in self.dumb]

    def short_of(self) -> int:
        """How many more learners must be asked, so that there can be a winner that can be sent."""
        if self.winner():
            return 0 if self.sources() or self.pending() else 1
        hope, more, missing = self._leader()[1] + len(self.pending()), 0, self._missing()
        while hope + more < self._needed(more) or (hope + more <= self.liars and more < missing):
            more += 1
        if self.liars and self._contested():  # at once as many as settle it, whoever they vote for
            more = max(more, 2 * self.liars + 1 - len(self.dealt) + len(self.faults))
        return more

    def verdict(self) -> Verdict:
        """What stands at the end."""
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
        """Equal votes that a winner must have, if so many more learners were asked."""
        needed = majority(max(self.copies, len(self.dealt) - len(self.faults) + more))
        return max(needed, self.liars + 1) if self._contested() else needed

    def _contested(self) -> bool:
        return len(set(self.votes.values())) > 1

    def _missing(self) -> int:
        """Answers that will not come, and might have contradicted: others are asked in their place.

        Without votes nobody can; and when nobody else is there, those that came are enough.
        """
        lost = [*self.faults.values()].count(BallotFault.LOST)
        asked = len(self.dealt) - lost
        return max(0, self.copies - asked) if self.copies > 1 and not self.closing else 0

    def _leader(self) -> tuple[str, int]:
        votes = list(self.votes.values())
        return max(
            ((digest, votes.count(digest)) for digest in set(votes)), key=_by_votes, default=NOBODY
        )


def _by_votes(counted: tuple[str, int]) -> tuple[int, str]:
    return counted[1], counted[0]


def majority(r: int) -> int:
    """The votes that more than half of r are."""
    return r // 2 + 1


def disagreements(votes: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Pairs that voted for unlike digests."""
    if len(set(votes.values())) > 1:
        for one, other in itertools.combinations(sorted(votes), 2):
            if votes[one] != votes[other]:
                yield one, other
