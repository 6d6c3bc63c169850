"""The votes of one training step: what happened goes in, what is to be done comes out.

    round = Round(manifest, learners)
    tasks()    (learner, part) pairs to be computed: first the deal, later who takes over
    hear()     a ballot came; lose(): a learner is gone; give_up(): the deadline passed
    fetches()  (learner, part) pairs to be sent; delivered(): it came, and is what was voted for
    verdicts() once done()

It sends nothing, waits for nothing and knows no time: whoever drives it does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from workflow.votes.ballots import Ballot, BallotFault, ballot_problem
from workflow.votes.manifest import Manifest
from workflow.votes.placements import shuffled
from workflow.votes.poll import Poll, PollStatus, Verdict

Task = tuple[str, int]  # learner, part


class VotingRound:
    """One step. `learners` are all that may be asked, those of the deal and others.

    With `liars`, contested parts are settled among more learners; see workflow/votes/poll.py.
    """

    def __init__(self, manifest: Manifest, learners: Sequence[str], *, liars: int = 0) -> None:
        self.manifest = manifest
        self.polls = [
            Poll(part=part, copies=copies, dealt=list(group), liars=liars)
            for part, (copies, group) in enumerate(
                zip(manifest.copies, manifest.groups, strict=True)
            )
        ]
        self.heard: dict[str, Ballot] = {}  # of learners on probation
        self._there = shuffled(
            sorted(set(learners) - set(manifest.shadows)), f"{manifest.key}/again"
        )
        self._tasks = [(name, p) for p, group in enumerate(manifest.groups) for name in group]
        self._load = Counter(name for name, _ in self._tasks)
        self._tasks += manifest.shadows.items()
        self._sending: dict[int, str] = {}  # part -> who was asked to send it
        self._changed = set(range(len(self.polls)))  # parts that something happened to

    # ------------------------------------------------------------ what is to be done

    def tasks(self) -> list[Task]:
        """Gradients to be computed; each is told once."""
        for part in sorted(self._changed):
            if not self.polls[part].source and not self.polls[part].closing:
                self._deal_again(self.polls[part])
        tasks, self._tasks = self._tasks, []
        return tasks

    def fetches(self) -> list[Task]:
        """Gradients to be sent, one for each part that is decided; ask for tasks before."""
        asked = []
        for part in sorted(self._changed):
            if self.polls[part].source or part in self._sending:
                continue
            if sources := self.polls[part].sources():
                busy = Counter([*self._sending.values(), *(poll.source for poll in self.polls)])
                self._sending[part] = min(sources, key=lambda n: (busy[n], n))
                asked.append((self._sending[part], part))
        self._changed.clear()
        return asked

    def done(self) -> bool:
        """Whether nothing more can come; ask for tasks and fetches before."""
        return not self._sending and all(p.source or p.closing for p in self.polls)

    def verdicts(self) -> list[Verdict]:
        """Of each part, in order."""
        return [poll.verdict() for poll in self.polls]

    # ------------------------------------------------------------ what happened

    def hear(self, ballot: Ballot) -> None:
        """A ballot came; one of another step or of nobody who was asked changes nothing."""
        if ballot.step != self.manifest.step or not 0 <= ballot.part < len(self.polls):
            return
        if self.manifest.shadows.get(ballot.learner) == ballot.part:
            self.heard[ballot.learner] = ballot
        else:
            self.polls[ballot.part].hear(ballot, ballot_problem(ballot, self.manifest))
            self._changed.add(ballot.part)

    def lose(self, name: str) -> None:
        """A learner is gone: others compute and send what it would have."""
        if name in self._there:
            self._there.remove(name)
        for poll in self.polls:
            if name in poll.dealt and poll.source != name:
                poll.lose(name)
                self._changed.add(poll.part)
                if self._sending.get(poll.part) == name:
                    del self._sending[poll.part]

    def give_up(self) -> list[str]:
        """The deadline: who has not answered by now is not waited for. Returns their names."""
        silent = {name for p in self.polls if not p.source for name in p.pending()}
        given_up = sorted(silent | set(self._sending.values()))
        for name in given_up:
            self.lose(name)
        return given_up

    def delivered(self, name: str, part: int, *, right: bool) -> None:
        """A payload came; `right`: its digest is the one that was voted for.

        That it is not may also turn out later, as long as the step is not committed.
        """
        poll = self.polls[part]
        if name not in (self._sending.get(part), poll.source):
            return
        self._sending.pop(part, None)
        self._changed.add(part)
        if right:
            poll.settle(name)
        else:
            poll.source = poll.digest = ""
            poll.standing = PollStatus.LOST
            poll.drop(name, BallotFault.PAYLOAD)

    # ------------------------------------------------------------ inside

    def _deal_again(self, poll: Poll) -> None:
        """Ask as many more as a majority takes, those with the least to do first."""
        for _ in range(poll.short_of()):
            free = [name for name in self._there if name not in poll.dealt]
            if not free:
                break
            name = min(free, key=lambda n: self._load[n])  # the first in the drawn order
            self._load[name] += 1
            poll.dealt.append(name)
            self._tasks.append((name, poll.part))
        poll.closing = bool(poll.short_of()) and not poll.pending()
