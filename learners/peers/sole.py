"""The step of one learner, which exchanges nothing."""

from __future__ import annotations

import math
from functools import cached_property

import torch
from torch import Tensor

from learners.peers.agreement import own_losses, quorum_reason
from learners.peers.collective import OVERFLOWS
from learners.peers.reduction import Compute, Reduction
from learners.peers.step_checks import gradient_square
from learners.peers.transport import Exchanges
from workflow.averaging.blocks import GradientShape, StepReport


class SoleGradient(Reduction):
    """Averages the learner's own finite gradients."""

    def __init__(self, shape: GradientShape, device: torch.device) -> None:
        super().__init__()
        self._update = torch.empty(shape.size, dtype=torch.float32, device=device)
        self._flags = slice(shape.parameters, shape.size - shape.buffers)
        self._buffers = shape.buffers

    @cached_property
    def _second(self) -> Tensor:
        return torch.empty_like(self._update)

    def step(self, step: int, compute: Compute, report: StepReport) -> Exchanges[Tensor | None]:
        inputs = self._block.steps[step]
        yield from ()
        total = None
        squares = {}
        for own in inputs:
            gradient = self._second if total is self._update else self._update
            compute(own, gradient, None)
            squares[own.name] = self._measure(gradient)
            if not math.isfinite(squares[own.name]):
                report.rejected += (own.name,)
            elif total is None:  # in the precision that gives the bits of `mean_of_rows`
                total = gradient.double() if len(inputs) > 2 else gradient
            else:
                total += gradient
        report.totals = own_losses(inputs, report)
        self.checker.check(
            step, inputs, report, checksums=(), losses=report.totals, squares=[*squares.values()]
        )
        norms = {name: math.sqrt(one) for name, one in squares.items() if math.isfinite(one)}
        report.skipped = quorum_reason(len(norms), self._block.quorum)
        if total is None or report.skipped:
            return None
        norm = max(norms.values())
        if len(inputs) > 1:
            torch.div(total, total.new_full((), len(norms)), out=self._update)
            norm = math.sqrt(self._measure(self._update))
        if not math.isfinite(norm):
            report.skipped = OVERFLOWS
            return None
        report.metrics = {"norm": norm, "norms": norms}
        return self._update

    def _measure(self, flat: Tensor) -> float:
        """Return the squared norm, and set `all_used` by the flags."""
        figures = [gradient_square(flat, self._buffers), flat[self._flags].any()]
        square, flagged = torch.stack(figures).tolist()  # one wait for a GPU
        self.all_used = not flagged
        if not math.isfinite(square):  # the values may only be too large to square in float32
            square = gradient_square(flat.double(), self._buffers)
        return float(square)
