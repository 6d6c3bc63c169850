"""The steps of one learner, which exchanges nothing.

A step leaves its losses and norms on the device. The *review* reads them, and checks the step.
Usually one review follows a whole block, so the host never waits for a GPU in between. If it finds
a step that should not have been applied as it was, the learner returns to the block's start. It
then takes the steps again, and reviews each one before its update.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice

import torch
from torch import Tensor

from learners.peers.agreement import own_losses, quorum_reason
from learners.peers.collective import OVERFLOWS
from learners.peers.reduction import Compute, Reduction
from learners.peers.step_checks import StepRefused, gradient_square
from learners.peers.transport import Exchanges
from learners.replica.losses import Losses
from workflow.averaging.blocks import GradientShape, StepReport
from workflow.monitor.diagnosis import activity

CAUTIOUS_STEPS = 256  # after an irregular one, which are reviewed singly; so few are taken twice


@dataclass
class _Step:
    """A step that awaits its review.

    Attributes:
        figures: For each gradient, and then for the mean of several: the squared norm, and whether
            it flags a parameter as unused.
    """

    number: int
    report: StepReport
    figures: list[Tensor] = field(default_factory=list)


class SoleGradient(Reduction):
    """Averages the learner's own finite gradients."""

    def __init__(self, shape: GradientShape, device: torch.device) -> None:
        super().__init__()
        self._update = torch.empty(shape.size, dtype=torch.float32, device=device)
        self._flags = slice(shape.parameters, shape.size - shape.buffers)
        self._buffers = shape.buffers
        self._unreviewed: list[_Step] | None = None  # None while each step is reviewed at once
        self._refused: tuple[int, StepRefused] | None = None  # a step of the current block
        self._cautious_until = 0

    @cached_property
    def _second(self) -> Tensor:
        return torch.empty_like(self._update)

    def step(self, step: int, compute: Compute, report: StepReport) -> Exchanges[Tensor | None]:
        yield from ()
        if self._refused is not None and self._refused[0] == step:  # the fault need not recur
            refusal, self._refused = self._refused[1], None
            raise refusal
        taken = _Step(step, report)
        self._average(taken, compute)
        if self._unreviewed is not None:
            self._unreviewed.append(taken)
            self.all_used = True
            return self._update
        (figures,) = _read([taken])
        self._review(taken, figures)
        return None if report.skipped else self._update

    def _average(self, step: _Step, compute: Compute) -> None:
        """Compute the step's gradients, and make their mean the update."""
        inputs = self._block.steps[step.number]
        total = None
        count = 0
        for own in inputs:
            gradient = self._second if total is self._update else self._update
            compute(own, gradient, None)
            step.figures.append(self._measure(gradient))
            if len(inputs) == 1:
                return
            if self._unreviewed is None and not self._is_finite(step, gradient):
                continue
            count += 1
            if total is None:  # in the precision that gives the bits of `mean_of_rows`
                total = gradient.double() if len(inputs) > 2 else gradient
            else:
                total += gradient
        if total is not None:
            torch.div(total, total.new_full((), count), out=self._update)
        step.figures.append(self._measure(self._update))

    def _measure(self, flat: Tensor) -> Tensor:
        return torch.stack([gradient_square(flat, self._buffers), flat[self._flags].any()])

    def _is_finite(self, step: _Step, gradient: Tensor) -> bool:
        """Read that of the newest gradient, whose values may only be too large to square."""
        if not step.figures[-1].isfinite().all():
            step.figures[-1] = self._measure(gradient.double())
            return bool(step.figures[-1].isfinite().all())
        return True

    # ------------------------------------------------------------ the review

    def _review(self, step: _Step, figures: list[list[float]]) -> None:
        """Complete a step's report, or raise StepRefused."""
        if self._unreviewed is None and not math.isfinite(figures[-1][0]):
            figures[-1] = self._measure(self._update.double()).tolist()  # as in `_is_finite`
        report = step.report
        inputs = self._block.steps[step.number]
        squares = {own.name: square for own, (square, _) in zip(inputs, figures, strict=False)}
        square, has_unused = figures[-1]
        cautious_until = self._cautious_until
        self._cautious_until = step.number + CAUTIOUS_STEPS
        report.totals = own_losses(inputs, report)
        self.checker.check(
            step.number,
            inputs,
            report,
            checksums=(),
            losses=report.totals,
            squares=[*squares.values()],
        )
        norms = {name: math.sqrt(one) for name, one in squares.items() if math.isfinite(one)}
        report.rejected = tuple(name for name in squares if name not in norms)
        report.skipped = quorum_reason(len(norms), self._block.quorum)
        if not (report.skipped or math.isfinite(square)):
            report.skipped = OVERFLOWS
        if not report.skipped:
            report.metrics = {"norm": math.sqrt(square), "norms": norms}
        self.all_used = not has_unused
        if not (report.rejected or report.skipped or has_unused):
            self._cautious_until = cautious_until

    @property
    def expects_regular_steps(self) -> bool:
        """Whether one review may follow the whole block."""
        return len(self._block.steps) > 1 and min(self._block.steps) >= self._cautious_until

    @contextmanager
    def reviewing_afterwards(
        self, reports: list[StepReport], roll_back: Callable[[], None]
    ) -> Iterator[None]:
        """Let the steps within read nothing. Unless all are regular, undo them and their reports.

        An error within is then dropped too, since it may come from weights that are not finite.
        """
        steps = self._unreviewed = []
        self._refused = None
        usual_norm = self.checker.usual_norm
        error: Exception | None = None
        try:
            yield
        except Exception as e:
            error = e
        finally:
            finished = [*reports]
            reports.clear()  # also if the device has failed
            try:
                is_regular = self._are_regular(steps)
            finally:
                self._unreviewed = None
            if is_regular:
                reports += finished
            else:
                self.checker.usual_norm = usual_norm
                roll_back()
        if error is not None and is_regular:
            raise error

    def _are_regular(self, steps: Sequence[_Step]) -> bool:
        for step, figures in zip(steps, _read(steps), strict=True):
            try:
                self._review(step, figures)
            except StepRefused as refusal:
                self._refused = step.number, refusal
            if self._cautious_until > step.number:
                return False
        return True


def _read(steps: Sequence[_Step]) -> list[list[list[float]]]:
    """Return the figures of each step, and give its report the losses, all from one transfer."""
    if not steps:
        return []
    figures = [one for step in steps for one in step.figures]
    losses = [
        (step.report, name, terms, seconds)
        for step in steps
        for name, (terms, seconds) in step.report.losses.items()
        if isinstance(terms, Losses)
    ]
    began = time.perf_counter()
    with activity.busy():  # a GPU may still be computing them
        numbers = iter(torch.cat([*figures, *[terms.vector for _, _, terms, _ in losses]]).tolist())
    table = [[[*islice(numbers, 2)] for _ in step.figures] for step in steps]
    for report, name, terms, seconds in losses:
        report.losses[name] = dict(zip(terms, numbers, strict=False)), seconds
    _add_time(steps, time.perf_counter() - began)
    return table


def _add_time(steps: Sequence[_Step], waited_s: float) -> None:
    """Credit the gradients with the time by which the device lagged behind the host."""
    for number, step in enumerate(steps, 1):
        report = step.report
        report.ended_s += waited_s * number / len(steps)
        for name, (terms, seconds) in report.losses.items():
            report.losses[name] = terms, seconds + waited_s / len(steps) / len(report.losses)
