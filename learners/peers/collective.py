"""The plain mean as an all-reduce of torch.distributed, bucket by bucket.

    backward pass -> a sum per bucket -> sum of any buffers' changes -> confirmation -> update

The confirmation is one small all-reduce, which a rank joins only after its own sums are complete.
A rank that receives it knows that all ranks hold the same sum, and the norm of that. It also
carries the flags of unused parameters and, in a block's first step, the checksums of the weights.

Each gradient is divided by their number as it is copied, and the sums overwrite it. If the result
is not finite or its norm jumps, the ranks therefore compute the step again as a *checked* step, in
which each measures its gradients before it sends them; see `learners.peers.step_checks`. Every
`MEASURE_EVERY`th step is checked from the start, which also yields norms and angles.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from learners.peers.agreement import own_losses, quorum_reason
from learners.peers.reduction import Compute, Reduction
from learners.peers.step_checks import gradient_square, squared_norm
from learners.peers.transport import ExchangeFailed, Exchanges, Transport
from workflow.averaging.blocks import (
    OVERFLOW,
    Contribution,
    GradientShape,
    StepReport,
    checked_norm,
)
from workflow.data.types import Array

MEASURE_EVERY = 50  # steps
JUMP = 5.0  # times the recent peak of the mean's norm
PEAK_DECAY = 0.9  # per step
SAMPLED = 2**12  # values of a bucket that are measured in a step that is not checked
OVERFLOWS = "rule: the sum of the gradients overflows"
REPORTERS = 8  # ranks that report all losses, in case a learner dies before it reports its own
SKETCH = 4099  # values from which angles are estimated; a prime, which no layer's shape shares
ALIGNMENT = 4  # values; NCCL's fast path needs buffers that start at a multiple of 16 bytes
TOLERANCE = 1e-3  # between the ranks' squared norms of a sum, which their hardware may round


class Measurement(NamedTuple):
    """A finite gradient, before it was added to the others."""

    norm: float
    direction: Array  # a unit vector, or zero: the sketch of the gradient


class Confirmation(NamedTuple):
    """What all ranks know about a sum."""

    squared_norm: float  # not finite if the sum is not finite, or very large
    all_used: bool  # no gradient flags a parameter as unused
    values: Array  # the sum of the numbers that the ranks added
    checksums: Array  # of the weights, by rank


class CollectiveMean(Reduction):
    """Averages the finite gradients of a group whose ranks trust each other."""

    def __init__(self, transport: Transport, shape: GradientShape) -> None:
        super().__init__()
        self._transport = transport
        self._shape = shape
        early = shape.buckets if transport.overlaps and transport.group.size > 1 else ()
        covered = max((end for _, end in early), default=0)
        self._summed = shape.size if shape.buffers else shape.parameters
        self._ranges = [(a, b) for a, b in (*early, (covered, self._summed)) if a < b]
        self._sent_ranges = _aligned(self._ranges)
        self._overlaps = bool(early)
        self._sum = transport.allocate(shape.size)
        self._rejected = False  # whether the previous step left out a gradient
        self._peak = 0.0  # of the recent means' norms
        self._weight = 1.0  # of each gradient in the sum
        self._compares = False  # the weights, in this step

    @cached_property
    def _others(self) -> Tensor:
        """The sum of this rank's further gradients, if it computes several."""
        return self._transport.allocate(self._shape.size)

    def step(self, step: int, compute: Compute, report: StepReport) -> Exchanges[Tensor | None]:
        inputs = self._block.steps[step]
        mine = [one for one in inputs if self._transport.group.rank in one.ranks]
        count = len(inputs)
        checks = self.checker.checks
        self._weight = 1 / count
        self._compares = checks.first_weights or step == self.checker.first_step
        lacks_peak = checks.gradients and not self._peak
        if step % MEASURE_EVERY == 0 or self._rejected or lacks_peak:
            confirmed = yield from self._checked(step, inputs, mine, compute, report, {})
        else:
            self._add_up(mine, compute, None)
            confirmed = yield from self._confirm(inputs, own_losses(inputs, report), report)
            self._check(step, inputs, confirmed, report, ())
            if self._is_unusual(confirmed):
                earlier = self._sampled_norms(report)
                confirmed = yield from self._checked(step, inputs, mine, compute, report, earlier)
        group = self._transport.group
        reports_all_losses = group.rank % math.ceil(group.size / REPORTERS) == 0
        if reports_all_losses:
            report.totals = confirmed.values[:count].tolist()
        self._rejected = bool(report.rejected)
        self.all_used = confirmed.all_used
        used = count - len(report.rejected)
        report.skipped = quorum_reason(used, self._block.quorum)
        if math.isfinite(confirmed.squared_norm):
            report.metrics["norm"] = math.sqrt(confirmed.squared_norm) * count / max(1, used)
            self._peak = max(report.metrics["norm"], PEAK_DECAY * self._peak)
        elif not (report.skipped or self._sum.isfinite().all()):
            report.skipped = OVERFLOWS
        if report.skipped:
            return None
        return self._sum.mul_(count / used) if report.rejected else self._sum

    def add(self, values: Tensor) -> Exchanges[Tensor]:
        """Return the confirmed sum of all ranks' values (size,), as a test of the links."""
        self._add_up([Contribution("", 0, ())], lambda _, out, *rest: out.copy_(values), None)
        yield from self._confirm([], [], StepReport())
        return self._sum

    def _is_unusual(self, confirmed: Confirmation) -> bool:
        norm = math.sqrt(confirmed.squared_norm)
        if not self.checker.checks.gradients:
            return not math.isfinite(norm)
        return not (norm <= JUMP * self._peak and np.isfinite(confirmed.values).all())

    def _check(
        self,
        step: int,
        inputs: Sequence[Contribution],
        confirmed: Confirmation,
        report: StepReport,
        squares: Sequence[float],
    ) -> None:
        self.checker.check(
            step,
            inputs,
            report,
            checksums=confirmed.checksums.tolist(),
            losses=confirmed.values[: len(inputs)].tolist(),
            squares=squares,
        )

    # ------------------------------------------------------------ the sums

    def _add_up(
        self,
        mine: Sequence[Contribution],
        compute: Compute,
        check: Callable[[Contribution, Tensor], None] | None,
    ) -> None:
        """Start all sums. Without a `check`, buckets leave during the last backward pass."""
        self._waits: list[Callable[[], None]] = []
        self._complete: set[tuple[int, int]] = set()
        self._several = len(mine) > 1
        self._squares: dict[str, list[Tensor]] = defaultdict(list)  # parts of squared norms
        self._unmeasured = ""  # the gradient whose buckets are measured as they leave
        if not mine:
            self._sum.zero_()
        for number, contribution in enumerate(mine, 1):
            last = number == len(mine)
            out = self._others if number == 1 and not last else self._sum
            sends_early = last and self._overlaps and check is None
            self._unmeasured = contribution.name if sends_early else ""
            if sends_early:
                compute(contribution, out, self._ready, self._weight)
            else:
                compute(contribution, out, None)
                if check is not None:
                    check(contribution, out)
                self._note_square(
                    contribution.name, out.mul_(self._weight)[: self._shape.parameters]
                )
            if out is self._sum and not last:
                self._others.add_(out)
        self._ready(0, self._shape.size)

    def _note_square(self, name: str, values: Tensor) -> None:
        if name and self.checker.checks.gradients:
            self._squares[name].append(squared_norm(values[:: 1 + len(values) // SAMPLED]))

    def _sampled_norms(self, report: StepReport) -> dict[str, float]:
        """Return a lower bound of each own gradient's `checked_norm`."""
        losses = {name: terms["total"] for name, (terms, _) in report.losses.items()}
        return {
            name: checked_norm(losses.get(name, 0.0), sum(map(float, parts))) / self._weight
            for name, parts in self._squares.items()
        }

    def _ready(self, first: int, end: int) -> None:
        """Start the sums of complete buckets. All ranks start them in the same order."""
        self._complete.update((a, b) for a, b in self._ranges if first <= a and b <= end)
        for number in range(len(self._waits), len(self._ranges)):
            if self._ranges[number] not in self._complete:
                break
            a, b = self._sent_ranges[number]
            self._note_square(self._unmeasured, self._sum[a : min(b, self._shape.parameters)])
            if self._several:
                self._sum[a:b].add_(self._others[a:b])
            self._waits.append(self._transport.all_reduce(self._sum[a:b]))

    def _confirm(
        self, inputs: Sequence[Contribution], numbers: Sequence[float] | Array, report: StepReport
    ) -> Exchanges[Confirmation]:
        """Finish the sums, and compare them with the other ranks while adding up `numbers`."""
        began = time.perf_counter()
        transport = self._transport
        shape = self._shape
        checksums = torch.zeros(transport.group.size, dtype=torch.float64, device=transport.device)
        if self._compares and self.checker.checks.weights:  # while the last sums are under way
            checksums[transport.group.rank].copy_(self.checker.checksum())
        yield
        self._waits[-1]()
        flags = self._sum[shape.parameters : shape.size - shape.buffers]
        if self._several:
            flags += self._others[shape.parameters : shape.size - shape.buffers]
        own = gradient_square(self._sum[: self._summed], shape.buffers)[None]
        known = torch.from_numpy(np.concatenate([[1.0], numbers]))
        shared = torch.cat([own, known.to(transport.device, non_blocking=True), checksums, flags])
        wait = transport.all_reduce(shared)
        yield
        wait()
        ends = [*accumulate([3, len(numbers), len(checksums)])]
        first, values, stated, flagged = np.split(torch.cat([own, shared]).cpu().numpy(), ends)
        own_square, squares, ranks = first.tolist()
        all_used = not flagged.any()
        if not all_used:
            flags.copy_(shared[-len(flags) :])
        square = squares / transport.group.size
        differs = math.isfinite(square) and abs(own_square - square) > TOLERANCE * square
        if differs or ranks != transport.group.size:
            raise ExchangeFailed("the ranks received different sums")
        report.busy_s += time.perf_counter() - began
        return Confirmation(square, all_used, values, stated)

    # ------------------------------------------------------------ checked steps

    def _checked(
        self,
        step: int,
        inputs: Sequence[Contribution],
        mine: Sequence[Contribution],
        compute: Compute,
        report: StepReport,
        earlier: Mapping[str, float],
    ) -> Exchanges[Confirmation]:
        """Add up only the finite gradients, and report the others as rejected.

        The `earlier` norms, of a first attempt at the step, show a fault that does not recur.
        """
        measured: dict[str, Measurement] = {}

        def check(contribution: Contribution, gradient: Tensor) -> None:
            found = self._measure(gradient)
            if found is None:
                gradient.zero_()
            else:
                measured[contribution.name] = found

        self._add_up(mine, compute, check)
        unusable = {contribution.name for contribution in mine} - measured.keys()
        flags = [contribution.name in unusable for contribution in inputs]
        directions = sum((found.direction for found in measured.values()), np.zeros(SKETCH))
        own = dict.fromkeys(unusable, math.nan) | {name: one.norm for name, one in measured.items()}
        stated = [[norms.get(one.name, 0.0) for one in inputs] for norms in (own, earlier)]
        numbers = np.r_[own_losses(inputs, report), flags, np.max(stated, axis=0), directions]
        confirmed = yield from self._confirm(inputs, numbers, report)
        _, flagged, norms = confirmed.values[:-SKETCH].reshape(3, -1)
        self._check(step, inputs, confirmed, report, np.square(norms).tolist())
        longest = self._weight * norms.sum()  # that a mean of these gradients can be
        is_known = self.checker.checks.gradients and 0 < longest < OVERFLOW
        if is_known and not math.sqrt(confirmed.squared_norm) < 2 * longest:
            raise ExchangeFailed("the sum is larger than the gradients that were added")
        report.rejected = tuple(
            contribution.name for contribution, flag in zip(inputs, flagged, strict=True) if flag
        )
        report.metrics = self._angles(measured, confirmed.values[-SKETCH:])
        return confirmed

    def _measure(self, gradient: Tensor) -> Measurement | None:
        """Return None if the gradient is not finite."""
        scale = 1.0
        square = float(gradient_square(gradient, self._shape.buffers))
        if not math.isfinite(square):  # its values may only be too large to square
            scale = float(gradient.abs().max())
            if not math.isfinite(scale):
                return None
            gradient = gradient / scale
            square = float(gradient_square(gradient, self._shape.buffers))
        return Measurement(scale * math.sqrt(square), _unit(self._sketch(gradient)))

    def _angles(
        self, measured: Mapping[str, Measurement], directions: Array
    ) -> dict[str, Mapping[str, float]]:
        """Return this rank's part of `learners.reducers.reducer.gradient_stats`."""
        update = _unit(self._sketch(self._sum))
        return {
            "norms": {name: found.norm for name, found in measured.items()},
            "cosines": {name: float(found.direction @ update) for name, found in measured.items()},
            "agreement": {
                name: float(found.direction @ _unit(directions - found.direction))
                for name, found in measured.items()
            },
        }

    @cached_property
    def _signs(self) -> Tensor:
        """Random signs, which are the same on all ranks."""
        signs = np.random.default_rng(0).choice([-1.0, 1.0], self._shape.parameters // SKETCH)
        return torch.from_numpy(signs.astype(np.float32)).to(self._transport.device)

    def _sketch(self, flat: Tensor) -> Array:
        """Fold a vector into `SKETCH` values, which keeps inner products on average."""
        flat = flat[: self._shape.parameters]
        whole = len(self._signs) * SKETCH
        folded = self._signs @ flat[:whole].view(len(self._signs), SKETCH)
        folded[: len(flat) - whole] += flat[whole:]
        return folded.cpu().numpy().astype(np.float64)


def _aligned(ranges: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """Move the edges between buckets to aligned places. Values only move to a later bucket."""
    if any(end - first < 2 * ALIGNMENT for first, end in ranges[:-1]):
        return [*ranges]
    ending = {end: number for number, (_, end) in enumerate(ranges)}
    edges = {}
    for number, (first, _) in enumerate(ranges):
        after_previous = number > ending.get(first, -1)
        edges[first] = first - first % ALIGNMENT if after_previous else first + -first % ALIGNMENT
    return [(edges[first], edges.get(end, end)) for first, end in ranges]


def _unit(vector: Array) -> Array:
    """Return a unit vector, or zeros if the vector has no direction."""
    with np.errstate(over="ignore", invalid="ignore"):
        norm = np.linalg.norm(vector)
    return vector / norm if 0 < norm < math.inf else np.zeros_like(vector)
