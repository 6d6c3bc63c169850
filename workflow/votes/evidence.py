"""Exclude learners based on their disagreements, and readmit them after probation.

Losing a vote proves nothing, because Byzantine workers may attack only where they are the majority.
But with at most q of them, an honest learner disagrees with at most q distinct learners, so one
that disagrees with more is faulty. After k exclusions the bound is q - k. Likewise, a digest with
more than q - k votes is correct, and every learner that voted against it is faulty.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from workflow.errors import ConfigError
from workflow.votes.ballots import PROVEN, Ballot, ballot_problem
from workflow.votes.manifest import Manifest
from workflow.votes.poll import PollStatus, Verdict, disagreements


@dataclass
class Exclusion:
    """The record of an excluded learner."""

    why: str
    until: int  # the step from which it is on probation
    times: int = 1
    agreed: int = 0  # consecutive correct votes on probation


class Evidence:
    """Tracks disagreements between learners and the resulting exclusions."""

    def __init__(
        self, *, max_byzantine: int, memory: int = 1000, away: int = 50, clean: int = 50
    ) -> None:
        """Create an empty record.

        Args:
            max_byzantine: Maximum number of Byzantine or faulty learners within `memory` steps.
            memory: Number of steps for which a disagreement is kept.
            away: Steps from exclusion to probation; doubles with each repeated exclusion.
            clean: Consecutive correct votes on probation required for readmission.

        Raises:
            ConfigError: An argument is less than 1.
        """
        if min(max_byzantine, memory, away, clean) < 1:
            raise ConfigError(
                "Evidence: 'max_byzantine', 'memory', 'away' and 'clean' must be at least 1 "
                f"(got {max_byzantine}, {memory}, {away}, {clean})."
            )
        self._max_byzantine = max_byzantine
        self._memory = memory
        self._away = away
        self._clean = clean
        self.pairs: dict[tuple[str, str], int] = {}  # pair of learners -> step of last disagreement
        self.excluded: dict[str, Exclusion] = {}
        self._before: dict[str, int] = {}  # past exclusion counts of readmitted learners

    def take(
        self,
        manifest: Manifest,
        verdicts: Sequence[Verdict],
        probation_ballots: Iterable[Ballot] = (),
        close: Container[tuple[int, str, str]] = (),
    ) -> dict[str, str]:
        """Record a step's verdicts and return {learner: reason} for new exclusions.

        `close` has (micro-batch, learner, learner) for gradients that differ within a tolerance,
        in both orders. Such a difference is no evidence.
        """
        step = manifest.step
        before = set(self.excluded)
        for verdict in verdicts:
            for pair in disagreements(verdict.votes):
                if (verdict.part, *pair) not in close:
                    self.pairs[pair] = step
            for name, fault in verdict.faults.items():
                if fault in PROVEN:
                    self._exclude(name, step, fault.value)
        self._exclude_outvoted(step, verdicts, before, close)
        self._exclude_by_disagreements(step)
        for ballot in probation_ballots:
            verdict = verdicts[ballot.part]
            if (ballot.part, ballot.learner, verdict.source) in close:
                verdict = replace(verdict, digest=ballot.digest)
            self._check_probation(ballot, manifest, verdict)
        return {n: e.why for n, e in self.excluded.items() if n not in before}

    def exclude(self, name: str, step: int, why: str) -> dict[str, str]:
        """Exclude a learner on external evidence; return {name: why} if it is newly excluded."""
        new = name not in self.excluded
        self._exclude(name, step, why)
        return {name: why} if new else {}

    def left(self) -> int:
        """Return an upper bound on the number of Byzantine workers not yet excluded."""
        return max(0, self._max_byzantine - len(self.excluded))

    def opponents(self) -> dict[str, set[str]]:
        """Map each learner to those it disagreed with, ignoring excluded learners."""
        found: dict[str, set[str]] = defaultdict(set)
        for first, second in self.pairs:
            if first not in self.excluded and second not in self.excluded:
                found[first].add(second)
                found[second].add(first)
        return found

    def at_least(self) -> int:
        """Return a lower bound on active faulty learners: a count of disjoint disagreements."""
        seen: set[str] = set()
        for pair in sorted(self.pairs):
            if not seen & set(pair) and not any(name in self.excluded for name in pair):
                seen.update(pair)
        return len(seen) // 2

    def probation(self, step: int) -> list[str]:
        """Return the excluded learners that are on probation at this step."""
        return sorted(name for name, e in self.excluded.items() if step >= e.until)

    def forget(self, name: str) -> None:
        """Discard all disagreements that involve a learner."""
        self.pairs = {pair: step for pair, step in self.pairs.items() if name not in pair}

    def state(self) -> dict[str, Any]:
        """Return the evidence as JSON-compatible values."""
        return {
            "pairs": [[*pair, step] for pair, step in self.pairs.items()],
            "excluded": {name: vars(exclusion) | {} for name, exclusion in self.excluded.items()},
            "before": {**self._before},
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore a saved state."""
        self.pairs = {(first, second): step for first, second, step in state["pairs"]}
        self.excluded = {name: Exclusion(**saved) for name, saved in state["excluded"].items()}
        self._before = {**state["before"]}

    # ------------------------------------------------------------ internals

    def _exclude_outvoted(
        self, step: int, verdicts: Sequence[Verdict], before: set[str], close: Container[Any]
    ) -> None:
        """Exclude learners outvoted by more voters than can be faulty, ignoring `before`."""
        left = self._max_byzantine - len(before)
        for verdict in verdicts:
            counted = {n: digest for n, digest in verdict.votes.items() if n not in before}
            agreed = list(counted.values()).count(verdict.digest)
            if 0 < left < agreed:
                for name, digest in counted.items():
                    if (
                        digest != verdict.digest
                        and (verdict.part, name, verdict.source) not in close
                    ):
                        why = f"{agreed} learners got another gradient from the same inputs"
                        self._exclude(name, step, why)

    def _exclude_by_disagreements(self, step: int) -> None:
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

    def _check_probation(self, ballot: Ballot, manifest: Manifest, verdict: Verdict) -> None:
        """Check the ballot of a learner on probation against the verified result."""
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
