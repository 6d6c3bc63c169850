"""Check in every step, before its update, that the learners are sound.

The figures travel with messages that the ranks exchange anyway: each learner's checksum of its
weights, and each gradient's loss and norm. All ranks see the same figures, so all of them either
apply the step or end their block with the same `Objection`. They stay connected.
"""

from __future__ import annotations

import math
import statistics
import sys
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from learners.runtime.environment import torch_threads
from workflow.averaging.blocks import (
    Checks,
    Contribution,
    Objection,
    StepReport,
    checked_norm,
    explains,
)

FAR_LARGER = 100.0  # times the median norm of the learners' gradients
PIECE = 2**22  # values that a CPU squares at once, which limits the rounding error


class StepRefused(Exception):
    """The ranks do not apply a step."""

    def __init__(self, objection: Objection) -> None:
        super().__init__(objection)
        self.objection = objection


class StepChecker:
    """Checks the steps of one group.

    Args:
        checksum: Returns that of this rank's weights, or None if it holds none.

    Attributes:
        checks: Those of the current block.
        first_step: Its first step.
        buffers: See `GradientShape`.
        usual_norm: That of this group's previous step.
    """

    def __init__(self, checksum: Callable[[], Tensor] | None = None) -> None:
        self.checks = Checks()
        self.first_step = 0
        self.buffers = 0
        self.usual_norm = 0.0
        self._checksum = checksum

    def checksum(self) -> Tensor:
        """Return this rank's checksum, or 0. Call this after its gradients of the step."""
        if self._checksum is None or not self.checks.weights:
            return torch.zeros((), dtype=torch.float64)
        return self._checksum()

    def check(
        self,
        step: int,
        inputs: Sequence[Contribution],
        report: StepReport,
        *,
        checksums: Sequence[float],
        losses: Sequence[float],
        squares: Sequence[float],
    ) -> None:
        """Raise StepRefused if the weights differ, or if a gradient is suspect.

        Args:
            step: Training step.
            inputs: Its gradients.
            report: Receives the checksum that the learners agree on, and the usual norm.
            checksums: By rank.
            losses: By gradient.
            squares: The squared norms by gradient, or none if they were not measured.
        """
        if self.checks.weights:
            stated = set(checksums) - {0.0}
            if len(stated) > 1:
                raise StepRefused(Objection(checksums=tuple(checksums)))
            report.checksum = max(stated, default=0.0)
        if self.checks.gradients and squares:
            norms = [*map(checked_norm, losses, squares)]
            suspects = self._suspects(step, inputs, norms)
            if suspects:
                raise StepRefused(Objection(norms=suspects))
        report.usual_norm = self.usual_norm

    def _suspects(
        self, step: int, inputs: Sequence[Contribution], norms: Sequence[float]
    ) -> tuple[tuple[int, float], ...]:
        largest: dict[int, float] = {}  # by rank, since a faulty one may compute most gradients
        for gradient, norm in zip(inputs, norms, strict=True):
            if math.isfinite(norm):
                largest[gradient.ranks[0]] = max(norm, largest.get(gradient.ranks[0], 0.0))
        peers = [*largest.values()]
        checks = self.checks
        before = self.usual_norm or checks.usual_norm
        usual = statistics.median_low(peers) if len(peers) > 1 else before
        limit = max(min(FAR_LARGER * usual, sys.float_info.max), checks.accepted_norm)
        known = [checks.cleared.get((step, gradient.part), 0.0) for gradient in inputs]
        uncleared = [i for i, norm in enumerate(known) if not (norm and explains(norm, norms[i]))]
        too_large = [i for i in uncleared if norms[i] > limit]
        not_numbers = [] if checks.accepts_nan else [i for i in uncleared if math.isnan(norms[i])]
        not_finite = not_numbers + [i for i in too_large if math.isinf(norms[i])]
        # Those come first and alone, which leaves the other learners free to compute them again.
        positions = not_finite or too_large
        suspects = tuple((position, norms[position]) for position in positions)
        if peers and not suspects:
            self.usual_norm = statistics.median_low(peers)
        return suspects


def gradient_square(flat: Tensor, buffers: int) -> Tensor:
    """Return the `squared_norm` without the changes of buffers, or NaN if those are not finite."""
    if not buffers:
        return squared_norm(flat)
    return squared_norm(flat[:-buffers]) + (0 * flat[-buffers:]).sum()


def squared_norm(values: Tensor) -> Tensor:
    """Return a float64 scalar on the device of a vector. It overflows where float32 does."""
    if not values.is_cpu:
        return (values @ values).double()
    if len(values) <= PIECE:
        with torch_threads(1):  # further threads would then spin, beside the learner
            return (values @ values).double()
    return torch.stack([piece @ piece for piece in torch.split(values, PIECE)]).sum(
        dtype=torch.float64
    )
