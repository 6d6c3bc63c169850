"""Evidence: who disagreed with whom, who is excluded for it, and how one comes back.

Lost votes prove nothing: liars who lie only where they are the majority make the honest lose them.
What an honest learner cannot do is to disagree with more learners than there are liars. So, with at
most q of them, whoever has disagreed with more than q distinct learners lies or is broken; and once
k of the q are excluded, more than q - k of the others are enough. For the same reason a digest that
more than q - k learners voted for is right, and whoever voted for another is wrong.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.errors import ConfigError
from workflow.votes.ballots import PROVEN, Ballot, BallotFault, ballot_problem
from workflow.votes.manifest import Manifest
from workflow.votes.poll import PollStatus, Verdict, disagreements


@dataclass
class Exclusion:
    """A learner that is not used."""

    why: str
    until: int  # the step from which it is on probation
    times: int = 1
    agreed: int = 0  # votes in a row, on probation, that agreed with the verified ones


class Evidence:
    """Who disagreed with whom, and what follows from it."""

    def __init__(self, *, liars: int, memory: int = 1000, away: int = 50, clean: int = 50) -> None:
        """At most `liars` learners lie or fail within `memory` steps.

        An excluded one is left alone for `away` steps, longer each time; then it must agree `clean`
        times in a row to be used again.
        """
        if min(liars, memory, away, clean) < 1:
            raise ConfigError(
                "Evidence: wanted liars, memory, away and clean of 1 or more, got "
                f"{liars}, {memory}, {away}, {clean}."
            )
        self._liars, self._memory, self._away, self._clean = liars, memory, away, clean
        self.pairs: dict[tuple[str, str], int] = {}  # who disagreed with whom, last in which step
        self.excluded: dict[str, Exclusion] = {}
        self._before: dict[str, int] = {}  # how often somebody had been excluded who came back

    def take(
        self, manifest: Manifest, verdicts: Sequence[Verdict], heard: Iterable[Ballot] = ()
    ) -> dict[str, str]:
        """Learn from a step. Returns who is excluded by it, and why."""
        step, before = manifest.step, set(self.excluded)
        for verdict in verdicts:
            for pair in disagreements(verdict.votes):
                self.pairs[pair] = step
            for name, fault in verdict.faults.items():
                if fault in PROVEN:
                    self._exclude(name, step, fault.value)
        self._convict(step, verdicts, before)
        self._judge(step)
        for ballot in heard:
            self._watch(ballot, manifest, verdicts[ballot.part])
        return {n: e.why for n, e in self.excluded.items() if n not in before}

    def exclude(self, name: str, step: int, why: str) -> dict[str, str]:
        """Exclude a learner for what was found out otherwise. Returns it as `take` does."""
        new = name not in self.excluded
        self._exclude(name, step, why)
        return {name: why} if new else {}

    def left(self) -> int:
        """So many liars at most are still used."""
        return max(0, self._liars - len(self.excluded))

    def opponents(self) -> dict[str, set[str]]:
        """Whom each learner disagreed with, among those that are not excluded."""
        found: dict[str, set[str]] = defaultdict(set)
        for one, other in self.pairs:
            if one not in self.excluded and other not in self.excluded:
                found[one].add(other)
                found[other].add(one)
        return found

    def at_least(self) -> int:
        """So many learners at least are at fault and still used: disjoint pairs that disagreed."""
        seen: set[str] = set()
        for pair in sorted(self.pairs):
            if not seen & set(pair) and not any(name in self.excluded for name in pair):
                seen.update(pair)
        return len(seen) // 2

    def probation(self, step: int) -> list[str]:
        """Excluded learners whose work is looked at again in this step."""
        return sorted(name for name, e in self.excluded.items() if step >= e.until)

    def forget(self, name: str) -> None:
        """A learner begins anew: nothing is held against it, nor against others because of it."""
        self.pairs = {pair: step for pair, step in self.pairs.items() if name not in pair}

    def state(self) -> dict[str, Any]:
        """All of it, fit for JSON."""
        return {
            "pairs": [[*pair, step] for pair, step in self.pairs.items()],
            "excluded": {name: vars(exclusion) | {} for name, exclusion in self.excluded.items()},
            "before": {**self._before},
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Go on from a state."""
        self.pairs = {(one, other): step for one, other, step in state["pairs"]}
        self.excluded = {name: Exclusion(**told) for name, told in state["excluded"].items()}
        self._before = {**state["before"]}

    # ------------------------------------------------------------ inside

    def _convict(self, step: int, verdicts: Sequence[Verdict], before: set[str]) -> None:
        """Who contradicts more learners at once than can lie, beside those found out `before`."""
        left = self._liars - len(before)
        for verdict in verdicts:
            counted = {n: digest for n, digest in verdict.votes.items() if n not in before}
            agreed = list(counted.values()).count(verdict.digest)
            if 0 < left < agreed:
                for name, digest in counted.items():
                    if digest != verdict.digest:
                        self._exclude(name, step, f"{BallotFault.OUTVOTED.value}, against {agreed}")

    def _judge(self, step: int) -> None:
        if step - min(self.pairs.values(), default=step) > self._memory:
            self.pairs = {p: s for p, s in self.pairs.items() if step - s <= self._memory}
        while left := self.left():
            most = max(self.opponents().items(), key=lambda o: (len(o[1]), o[0]), default=("", ()))
            if len(most[1]) <= left:
                return
            why = f"disagreed with {len(most[1])} learners, at most {left} can be at fault"
            self._exclude(most[0], step, why)

    def _exclude(self, name: str, step: int, why: str) -> None:
        if name not in self.excluded:
            times = self._before.get(name, 0) + 1
            until = step + 1 + self._away * 2 ** (times - 1)
            self.excluded[name] = Exclusion(why=why, until=until, times=times)

    def _watch(self, ballot: Ballot, manifest: Manifest, verdict: Verdict) -> None:
        """What somebody on probation did, beside what is known to be right."""
        exclusion = self.excluded.get(ballot.learner)
        if exclusion is None or verdict.standing is not PollStatus.VERIFIED:
            return
        if ballot_problem(ballot, manifest) is not None or ballot.digest != verdict.digest:
            exclusion.times += 1
            exclusion.agreed = 0
            exclusion.until = manifest.step + 1 + self._away * 2 ** (exclusion.times - 1)
            return
        exclusion.agreed += 1
        if exclusion.agreed >= self._clean:
            self._before[ballot.learner] = exclusion.times
            del self.excluded[ballot.learner]
            self.forget(ballot.learner)
