"""Decide whose weights are right when the learners' checksums differ.

They are those of a majority or, failing that, those that all learners had at this step before.
If there are none, the learners return to the newest checkpoint and repeat its later steps. With
deterministic kernels, the repetition then shows which of them was wrong.

A difference that is found only after a block has already entered the updates of all learners. They
then return to the checkpoint even with a majority. Without one, the first loss that the repetition
does not reproduce shows the faulty learner.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Mapping

from workflow.runtime.executor import ActorHandle
from workflow.state.journal import Journal
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.membership.weight_agreement import no_majority

log = logging.getLogger(__name__)

RETURNS = 3  # to one checkpoint, before the run fails; all but the first start new processes
ROUNDING = 1e-6  # a smaller relative change of a loss proves nothing

Checksums = Mapping[ActorHandle, float]
Losses = Mapping[int, Mapping[int, tuple[ActorHandle, float]]]  # by step and micro-batch


class DivergenceResolver:
    """Remembers the checksums since the newest checkpoint, and resolves differences."""

    def __init__(self, journal: Journal, learners: LearnerGroup) -> None:
        self._journal = journal
        self._learners = learners
        self._agreed: dict[int, float] = {}  # by the number of steps taken
        self._unresolved: dict[int, Checksums] = {}  # the same, where there was no majority
        self._returns: Counter[int] = Counter()  # by the step that was returned to
        self._doubted: Losses = {}  # of the block in which the weights began to differ
        self._repeated: Losses = {}  # of the same steps, when they were taken again

    def undecided(self) -> bool:
        """Return whether the learners have differed at a step that they have yet to agree on."""
        return bool(self._unresolved)

    def note_agreed(self, checksums: Mapping[int, float]) -> None:
        """Record checksums that several learners had, by the number of steps taken."""
        self._agreed.update((steps, value) for steps, value in checksums.items() if value)
        while self._agreed and (oldest := next(iter(self._agreed))) < self._learners.saved_step:
            del self._agreed[oldest]

    def note_losses(self, losses: Losses) -> None:
        """Record the losses of repeated steps."""
        self._repeated = {**self._repeated, **{s: losses[s] for s in self._doubted if s in losses}}

    def name_dissenters(self) -> None:
        """Replace the learners that a repetition has proved wrong. Call this between blocks."""
        passed = [s for s in self._unresolved if s in self._agreed or s < self._learners.steps]
        for step in passed:
            checksums = self._unresolved.pop(step)
            if self._agreed.get(step) in checksums.values():
                self._replace_others(step, checksums, self._agreed[step], "the repeated step")
            elif (node := _first_to_differ(self._doubted, self._repeated)) is not None:
                self._replace(node, step, "the repeated steps")

    def resolve(self, step: int, checksums: Checksums, unchecked: Losses | None = None) -> None:
        """Act on the differing checksums that learners have after `step` steps.

        `unchecked` are the losses of the last steps, if they did not compare the weights.

        Raises:
            QuorumError: That has happened too often since the newest checkpoint.
        """
        commonest, count = Counter(checksums.values()).most_common(1)[0]
        if 2 * count > len(checksums):
            self._replace_others(step, checksums, commonest, "the majority")
            if unchecked:  # wait for the replacement, as fewer learners would round differently
                self._unresolved[step] = {}
                self._doubted = {}
                self._learners.return_to_saved_state()
        elif self._agreed.get(step) in checksums.values():
            self._replace_others(step, checksums, self._agreed[step], "all learners before")
        else:
            self._agreed.pop(step, None)
            self._unresolved[step] = checksums
            self._doubted = unchecked or {}
            self._repeated = {}
            self._go_back(step, sorted(node.name for node in checksums))

    def _replace_others(self, step: int, checksums: Checksums, right: float, source: str) -> None:
        self._unresolved.pop(step, None)
        for node, checksum in checksums.items():
            if checksum != right:
                self._replace(node, step, source)

    def _replace(self, node: ActorHandle, step: int, source: str) -> None:
        if self._learners.member_of(node) is not None:
            why = f"its weights diverged from those of {source}"
            self._learners.replace_diverged(node.name, max(0, step - 1), why)

    def _go_back(self, step: int, names: list[str]) -> None:
        learners = self._learners
        last = max(0, step - 1)
        why = f"the weights of {', '.join(names)} differ, and no majority agrees"
        self._journal.write("learner/diverged", step=last, why=why)
        target = learners.saved_step if learners.newest is None else step
        self._returns[target] += 1
        if self._returns[target] > RETURNS:
            for member in learners.able():
                learners.discard(member.node)
            raise no_majority(last, names)
        log.warning("Step %d: %s. Returning to step %d.", last, why, target)
        if self._returns[target] == 1:
            learners.return_to_saved_state()
        else:
            learners.renew("their weights keep diverging")


def _first_to_differ(before: Losses, again: Losses) -> ActorHandle | None:
    """Return the one learner whose loss clearly changed, after steps that were repeated exactly."""
    for step, losses in before.items():
        if again.get(step, {}).keys() != losses.keys():
            return None
        pairs = [(node, old, again[step][part][1]) for part, (node, old) in losses.items()]
        changed = [(node, old, new) for node, old, new in pairs if repr(old) != repr(new)]
        if changed:
            is_clear = not all(math.isclose(old, new, rel_tol=ROUNDING) for _, old, new in changed)
            first, *others = {node for node, _, _ in changed}
            return first if is_clear and not others and step > min(before) else None
    return None
