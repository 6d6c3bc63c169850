"""The state machine for the votes of one training step.

    tasks()       (learner, micro-batch) pairs to compute, including reassignments
    add_ballot()  report a ballot; lose() reports a dead learner and give_up() a timeout
    fetches()     (learner, micro-batch) pairs to transfer; delivered() reports the outcome
    verdicts()    the results, once done()

The caller is responsible for all communication, waiting and timing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from workflow.votes.ballots import Ballot, BallotFault, ballot_problem
from workflow.votes.manifest import Manifest
from workflow.votes.placements import shuffled
from workflow.votes.poll import Poll, PollStatus, Verdict

Task = tuple[str, int]  # learner, micro-batch


class VotingRound:
    """The polls of one step. `learners` lists all that may be asked, assigned or not.

    If `max_byzantine` is positive, contested votes are escalated; see `workflow.votes.poll`.
    """

    def __init__(
        self, manifest: Manifest, learners: Sequence[str], *, max_byzantine: int = 0
    ) -> None:
        self.manifest = manifest
        self.polls = [
            Poll(part=part, copies=copies, assigned=list(group), max_byzantine=max_byzantine)
            for part, (copies, group) in enumerate(
                zip(manifest.copies, manifest.groups, strict=True)
            )
        ]
        self.probation_ballots: dict[str, Ballot] = {}  # by learner
        self._available = shuffled(
            sorted(set(learners) - set(manifest.shadows)), f"{manifest.key}/again"
        )
        self._tasks = [(name, p) for p, group in enumerate(manifest.groups) for name in group]
        self._load = Counter(name for name, _ in self._tasks)
        self._tasks += manifest.shadows.items()
        self._sending: dict[int, str] = {}  # micro-batch -> learner asked to send it
        self._changed = set(range(len(self.polls)))  # polls to re-examine

    # ------------------------------------------------------------ actions

    def tasks(self) -> list[Task]:
        """Return the gradients to compute. Each task is returned only once."""
        for part in sorted(self._changed):
            if not self.polls[part].source and not self.polls[part].closing:
                self._assign_more(self.polls[part])
        tasks, self._tasks = self._tasks, []
        return tasks

    def fetches(self) -> list[Task]:
        """Return one gradient to fetch per newly decided micro-batch. Call `tasks` first."""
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
        """Return whether all polls have finished. Call `tasks` and `fetches` first."""
        return not self._sending and all(p.source or p.closing for p in self.polls)

    def verdicts(self) -> list[Verdict]:
        """Return the verdict of each micro-batch, in order."""
        return [poll.verdict() for poll in self.polls]

    # ------------------------------------------------------------ events

    def add_ballot(self, ballot: Ballot) -> None:
        """Record a ballot, unless it is unsolicited or belongs to another step."""
        if ballot.step != self.manifest.step or not 0 <= ballot.part < len(self.polls):
            return
        if self.manifest.shadows.get(ballot.learner) == ballot.part:
            self.probation_ballots[ballot.learner] = ballot
        else:
            self.polls[ballot.part].add_ballot(ballot, ballot_problem(ballot, self.manifest))
            self._changed.add(ballot.part)

    def lose(self, name: str) -> None:
        """Remove a failed learner, so that its work is reassigned."""
        if name in self._available:
            self._available.remove(name)
        for poll in self.polls:
            if name in poll.assigned and poll.source != name:
                poll.lose(name)
                self._changed.add(poll.part)
                if self._sending.get(poll.part) == name:
                    del self._sending[poll.part]

    def give_up(self) -> list[str]:
        """Time out the learners that have not replied, and return their names."""
        silent = {name for p in self.polls if not p.source for name in p.pending()}
        given_up = sorted(silent | set(self._sending.values()))
        for name in given_up:
            self.lose(name)
        return given_up

    def delivered(self, name: str, part: int, *, right: bool) -> None:
        """Record a fetched gradient; `right` is whether it matches the digest voted for.

        A mismatch may also be reported later, until the step is committed.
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

    # ------------------------------------------------------------ internals

    def _assign_more(self, poll: Poll) -> None:
        """Assign as many more learners as a majority needs, least loaded first."""
        for _ in range(poll.short_of()):
            free = [name for name in self._available if name not in poll.assigned]
            if not free:
                break
            name = min(free, key=lambda n: self._load[n])  # ties follow the shuffled order
            self._load[name] += 1
            poll.assigned.append(name)
            self._tasks.append((name, poll.part))
        poll.closing = bool(poll.short_of()) and not poll.pending()
