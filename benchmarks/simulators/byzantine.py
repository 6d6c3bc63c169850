"""Worker behaviours that attack the voting protocol, for benchmarks/simulators/voting.py.

Attacks (learners/attacks.py) are seeded only by the step and the micro-batch, so colluding workers
send bitwise identical gradients.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from workflow.data.protocols import Attack
from workflow.data.types import Array
from workflow.votes.manifest import Manifest
from workflow.votes.poll import majority


@dataclass(frozen=True, kw_only=True)
class WorkerTask:
    """A worker's micro-batch and what the worker may know; assignments are public."""

    learner: str
    part: int
    manifest: Manifest
    allies: frozenset[str]  # all Byzantine workers

    def rng(self, *of: str) -> np.random.Generator:
        """Return a generator shared by all workers, or specific to the names in `of`."""
        words = [ord(letter) for name in of for letter in name]
        return np.random.default_rng([int(self.manifest.key, 16), self.part, *words])


@dataclass(frozen=True, kw_only=True)
class WorkerResponse:
    """The gradients that a worker votes for, and the one it sends on request."""

    votes: Sequence[Array]  # more than one means conflicting ballots for a micro-batch
    payload: Array | None  # None: the worker crashes while sending


class WorkerBehaviour(Protocol):
    """Maps the correct gradient of a micro-batch to a worker's response."""

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse: ...


@dataclass(frozen=True)
class HonestWorker:
    """Vote for the correct gradient and send it."""

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        return WorkerResponse(votes=[values], payload=values)


@dataclass(frozen=True, kw_only=True)
class ByzantineWorker:
    """Attack a fraction `share` of micro-batches, chosen independently by each worker."""

    attack: Attack
    share: float = 1.0

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        if self.share < 1 and task.rng(task.learner).random() >= self.share:
            return HonestWorker()(values, task)
        lie = self.attack(values, step=task.manifest.step, rng=task.rng())
        return WorkerResponse(votes=[lie], payload=lie)


@dataclass(frozen=True, kw_only=True)
class ColludingWorker:
    """Attack only in groups with a Byzantine majority, so only honest workers are outvoted."""

    attack: Attack

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        allies = len(task.allies & set(task.manifest.groups[task.part]))
        wins = allies >= majority(task.manifest.copies[task.part])
        return (ByzantineWorker(attack=self.attack) if wins else HonestWorker())(values, task)


@dataclass(frozen=True, kw_only=True)
class ForgingWorker:
    """Vote for the correct gradient but send another; with `openly`, vote for both."""

    attack: Attack
    openly: bool = False

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        lie = self.attack(values, step=task.manifest.step, rng=task.rng())
        return WorkerResponse(votes=[lie, values] if self.openly else [values], payload=lie)


@dataclass(frozen=True)
class CrashingWorker:
    """Vote for the correct gradient and crash while sending it."""

    def __call__(self, values: Array, task: WorkerTask) -> WorkerResponse:
        return WorkerResponse(votes=[values], payload=None)
