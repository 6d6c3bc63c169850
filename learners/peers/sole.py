"""The step of one learner with one micro-batch, whose gradient is the update."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from learners.peers.agreement import own_losses, quorum_reason
from learners.peers.collective import Compute
from learners.peers.step_checks import StepChecker, squared_norm
from learners.peers.transport import Exchanges
from workflow.averaging.blocks import Contribution, GradientShape, StepReport


class SoleGradient:
    """Takes the place of a mean, with the interface of `CollectiveMean`."""

    def __init__(self, shape: GradientShape, device: torch.device) -> None:
        self._gradient = torch.empty(shape.size, dtype=torch.float32, device=device)
        self._flags = self._gradient[shape.parameters : shape.size - shape.buffers]
        self.checker = StepChecker()
        self.all_used = False

    def run(
        self,
        step: int,
        inputs: Sequence[Contribution],
        compute: Compute,
        report: StepReport,
        *,
        quorum: int,
    ) -> Exchanges[Tensor | None]:
        """Compute the gradient. Return it, or None to skip the step."""
        yield from ()
        (own,) = inputs
        compute(own, self._gradient, None)
        figures = [squared_norm(self._gradient), self._flags.any()]
        square, flagged = torch.stack(figures).tolist()  # one wait for a GPU
        if not math.isfinite(square):  # its values may only be too large to square in float32
            square = float(squared_norm(self._gradient.double()))
        self.all_used = not flagged
        report.totals = own_losses(inputs, report)
        self.checker.check(
            step, inputs, report, checksums=(), losses=report.totals, squares=[square]
        )
        if math.isfinite(square):
            norm = math.sqrt(square)
            cosines = {own.name: float(norm > 0)}
            report.metrics = {"norm": norm, "norms": {own.name: norm}, "cosines": cosines}
        else:
            report.rejected = (own.name,)
        report.skipped = quorum_reason(1 - len(report.rejected), quorum)
        return None if report.skipped else self._gradient
