"""Plan steps in which several learners compute each gradient.

While votes are unanimous, the ranks compare digests within their blocks. Otherwise the driver
collects ballots, and a block of one step aggregates the stored gradients that won.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from workflow.averaging.blocks import Contribution
from workflow.data.protocols import Rule
from workflow.state.step_log import StepLog
from workflow.training.replay.batch_scheduler import PreparedStep
from workflow.training.voting import VoteCoordinator, VoteResult, micro_batch_name
from workflow.votes.manifest import AUDITED

MAX_BACKOFF = 256  # steps with ballots after repeated disagreements


class VotePlanner:
    """Decides between unanimous blocks and ballots.

    Args:
        coordinator: Collects ballots and keeps the evidence.
        tolerating: Returns a rule for so many gradients and faults among them, or None.
        always_ballots: Whether the ranks cannot compare their gradients by themselves.
        past: The log of the run that is being replayed.
    """

    def __init__(
        self,
        coordinator: VoteCoordinator,
        *,
        tolerating: Callable[[int, int], Rule | None],
        always_ballots: bool,
        past: StepLog | None,
    ) -> None:
        self.coordinator = coordinator
        self._tolerating = tolerating
        self._past = past
        self._always = always_ballots or past is not None
        self._until = 0  # ballots are used before this step
        self._backoff = 1  # steps with ballots after the next disagreement
        self._step: int | None = None  # whose ballots are being collected, or have been
        self.result: VoteResult | None = None
        self.rule: Rule | None = None  # for that result

    def busy(self) -> bool:
        return self._step is not None and self.result is None

    def assign(
        self, names: Sequence[str], prepared: PreparedStep, weights: str
    ) -> tuple[list[Contribution], Mapping[str, Any]] | None:
        """Return a step's voters and its `vote/deal` event, or None if it needs ballots."""
        if self._always or self._step is not None or prepared.step < self._until:
            return None
        deal = self.coordinator.assign_ahead(prepared, weights)
        if deal is None:
            return None
        inputs = []
        for part, group in zip(deal["parts"], deal["groups"], strict=True):
            ranks = tuple(map(names.index, group))
            voters = 1 if len(ranks) == AUDITED else len(ranks)
            name = micro_batch_name(part)
            inputs.append(Contribution(name, part, ranks[:voters], auditors=ranks[voters:]))
        return inputs, deal

    def collect(self, prepared: PreparedStep) -> VoteResult | None:
        """Return the outcome of a step's ballots, or None while they are being collected."""
        if self._step is None and self.coordinator.ready():
            self._step = prepared.step
            self.coordinator.begin(prepared, self._decided)
        return self.result

    def note_agreement(self) -> None:
        self._backoff = 1

    def note_disagreement(self, step: int) -> None:
        """Use ballots for a while, from this step."""
        self._until = step + self._backoff
        self._backoff = min(MAX_BACKOFF, 2 * self._backoff)

    def close(self, forged: Sequence[str] = ()) -> None:
        """End the vote of a finished step, or reopen it if a winner sent something else."""
        self.result = None
        if not forged:
            self._step = None
        self.coordinator.confirm(forged)

    def cancel(self) -> None:
        if self._step is not None:
            self.coordinator.cancel()
        self.result = self._step = None

    def _decided(self, result: VoteResult) -> None:
        if self._step is None:
            return
        names = set(result.gradients)
        if self._past is not None:
            update = self._past.updates[self._step]
            names &= set(update["heard"])
            result = replace(result, unverified=frozenset(update.get("unverified", ())))
        self.rule = self._tolerating(len(names), len(result.unverified))
        if self.rule is None:
            names -= result.unverified
        self.result = replace(result, gradients={name: result.gradients[name] for name in names})
