"""Liars that know how votes work, for the exchange in memory (learners/testing/voting.py).

What a liar sends instead of its gradient is an `Attack` (learners/attacks.py), drawn from the step
and the part alone: so colluders tell the same lie, bit for bit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from workflow.protocols import Attack
from workflow.types import Array
from workflow.votes.manifest import Manifest
from workflow.votes.poll import majority


@dataclass(frozen=True, kw_only=True)
class WorkerTask:
    """A part that a learner computes, and all that it may know: deals are public."""

    learner: str
    part: int
    manifest: Manifest
    allies: frozenset[str]  # the liars, itself among them

    def rng(self, *of: str) -> np.random.Generator:
        """Chance that is the same for all liars, or that of one of them."""
        words = [ord(letter) for name in of for letter in name]
        return np.random.default_rng([int(self.manifest.key, 16), self.part, *words])


@dataclass(frozen=True, kw_only=True)
class WorkerResponse:
    """What a learner votes for, and what it sends when it is asked for that."""

    votes: Sequence[Array]  # two: unlike ballots for one part
    payload: Array | None  # None: it dies while it sends


class WorkerBehaviour(Protocol):
    """What a learner does with the right gradient of a part."""

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse: ...


@dataclass(frozen=True)
class HonestWorker:
    """Votes for what it computed, and sends that."""

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        return WorkerResponse(votes=[values], payload=values)


@dataclass(frozen=True, kw_only=True)
class ByzantineWorker:
    """Lies about a `share` of its parts, each on its own account."""

    attack: Attack
    share: float = 1.0

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        if self.share < 1 and task.rng(task.learner).random() >= self.share:
            return HonestWorker()(values, task)
        lie = self.attack(values, step=task.manifest.step, rng=task.rng())
        return WorkerResponse(votes=[lie], payload=lie)


@dataclass(frozen=True, kw_only=True)
class ColludingWorker:
    """Lies only where liars are the majority of a group, so that only the honest lose votes."""

    attack: Attack

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        allies = len(task.allies & set(task.manifest.groups[task.part]))
        wins = allies >= majority(task.manifest.copies[task.part])
        return (ByzantineWorker(attack=self.attack) if wins else HonestWorker())(values, task)


@dataclass(frozen=True, kw_only=True)
class ForgingWorker:
    """Votes for the right gradient and sends another; if `openly`, it votes for that, too."""

    attack: Attack
    openly: bool = False

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        lie = self.attack(values, step=task.manifest.step, rng=task.rng())
        return WorkerResponse(votes=[lie, values] if self.openly else [values], payload=lie)


@dataclass(frozen=True)
class CrashingWorker:
    """Votes for the right gradient and dies while it sends it."""

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        return WorkerResponse(votes=[values], payload=None)
