"""Place new members where the training loss is highest.

Learners report one loss per micro-batch, the mean over samples from several members. A smooth
function of the parameters is fitted to these means by ridge regression, so no extra model
evaluations are needed. A new member is the best of a few random candidates, which favours difficult
regions without abandoning the others.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from workflow.ensemble.design import CANDIDATES, Design, MemberSpec
from workflow.ensemble.history import History
from workflow.state.journal import number
from workflow.state.journal_reader import JournalTail
from workflow.types import Array

LOSS = "ensemble/batch"  # journal event with the `loss` and the `iterations` of a micro-batch
INITIAL = 0.25  # fraction of the members that follow the Sobol sequence
TOURNAMENT = 4  # candidates per member
RECENT = 2048  # micro-batches in the fit
BLOCK = 32  # consecutive micro-batches, over which the model is taken as constant
CENTRES = 64  # Gaussian basis functions


class AdaptiveDesign:
    """Moves training members according to the losses in a run's journal."""

    def __init__(self, design: Design, history: History, folder: Path) -> None:
        self._design = design
        self._history = history
        self._tail = JournalTail(folder)
        self._batches: deque[tuple[list[int], float]] = deque(maxlen=RECENT)

    def member(self, index: int) -> MemberSpec:
        """Return the next member. Held-out members stay in place, so validation is unbiased."""
        owners = self._history.owners
        members = self._history.members
        for event in self._tail.each():
            if event["event"] == LOSS and max(event["iterations"]) < len(owners):
                loss = number(event["loss"])
                if loss is not None and math.isfinite(loss):
                    self._batches.append(([owners[i] for i in event["iterations"]], loss))
        usual = self._design.member(index)
        if usual.held_out or index < INITIAL * self._design.size or len(self._batches) < BLOCK:
            return usual
        rng = self._design.rng(CANDIDATES, index)
        candidates = rng.random((TOURNAMENT, len(usual.point)))
        points = np.array([member.spec.point for member in members])
        scores = relative_loss(points, self._batches, candidates, rng)
        return self._design.member(index, candidates[scores.argmax()].tolist())


def relative_loss(
    points: Array, batches: Sequence[tuple[list[int], float]], at: Array, rng: np.random.Generator
) -> Array:
    """Estimate the loss at the points `at` (k, d), up to an offset and a positive factor.

    Args:
        points: (members, d) positions in the unit cube.
        batches: The member of each sample and the mean loss, in the order of training.
        at: Where to estimate.
        rng: Places the basis functions.
    """
    centres = rng.random((CENTRES, points.shape[1]))

    def basis(x: Array) -> Array:
        return np.asarray(np.exp(-((x[:, None] - centres) ** 2).mean(axis=2) / (2 * 0.2**2)))

    of_member = basis(points)
    x = np.array([of_member[members].mean(axis=0) for members, _ in batches])
    y = np.array([loss for _, loss in batches])
    for start in range(0, len(y), BLOCK):  # remove the progress of training
        block = slice(start, start + BLOCK)
        x[block] -= x[block].mean(axis=0)
        y[block] = (y[block] - y[block].mean()) / (y[block].std() or 1.0)
    return np.asarray(basis(at) @ np.linalg.solve(x.T @ x + np.eye(CENTRES), x.T @ y))
