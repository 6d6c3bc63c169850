"""The released classes and functions for gradients on GPUs, over today's collective mean."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from learners.peers.collective import CollectiveMean
from learners.peers.distributed import NcclCollectives
from learners.peers.transport import ExchangeFailed, Exchanges, Messages, Transport, complete
from workflow.averaging.blocks import Block, Contribution, GradientShape, StepReport
from workflow.protocols import Rule
from workflow.types import Array


class NcclTransport(NcclCollectives):
    """Adds point-to-point transfers."""

    def _post(self, send: Messages, receive: Messages) -> None:
        if any(t.numel() for side in (send, receive) for ts in side.values() for t in ts):
            stream = torch.cuda.current_stream(self.device)
            self._call(partial(self._post_batch, send, receive, stream))  # may wait to connect

    def _post_batch(self, send: Messages, receive: Messages, stream: torch.cuda.Stream) -> None:
        with self._using() as backend, torch.cuda.stream(stream):
            backend._start_coalescing()  # separate transfers both ways would deadlock
            super()._post(send, receive)
            self._pending[-1] = [(None, backend._end_coalescing())]


class DeviceAllReduce:
    """Takes the mean of finished gradients, with the methods of `DirectAllReduce`."""

    overlaps = False

    def __init__(
        self,
        transport: Transport,
        rule: Rule,
        *,
        size: int,
        parameters: int,
        voting: bool,
        buffers: int = 0,
    ) -> None:
        self._mean = CollectiveMean(transport, GradientShape(size, parameters, buffers))

    def prepare(self, block: Block) -> None:
        """Take the quorum of a block."""
        self._quorum = block.quorum

    def begin(self, step: int, inputs: Sequence[Contribution], own: Mapping[str, Tensor]) -> None:
        """Start a step. `own` has the buffers for this rank's gradients, by name."""
        self._step, self._inputs, self._own = step, inputs, own

    def ready(self, first: int, last: int) -> None:
        """Do nothing: all values are sent by `run`."""

    def run(self, report: StepReport, spare: Tensor | None = None) -> Exchanges[Tensor | None]:
        """Return the mean of the finite gradients, or None if the step is skipped."""

        def copy(one: Contribution, out: Tensor, ready: object, weight: float = 1.0) -> None:
            out.copy_(self._own[one.name] * weight)

        steps = {self._step: self._inputs}
        block = Block(number=0, steps=steps, aggregators=(), replicas=1, timeout_s=0)
        self._mean.prepare(replace(block, quorum=self._quorum))
        return self._mean.step(self._step, copy, report)

    def finish(self, report: StepReport) -> Tensor:
        """Like `run`, blocking. Raises ExchangeFailed if the step is skipped."""
        if (update := complete(self.run(report))) is None:
            raise ExchangeFailed(report.skipped)
        return update


def device_mean(rows: Sequence[Tensor], out: Tensor) -> Array:
    """Like `mean_with_products`, in PyTorch. Only the inner products leave the device."""
    return mean_on_device(rows, out).cpu().numpy()


def mean_on_device(rows: Sequence[Tensor], out: Tensor) -> Tensor:
    """Write the mean of the rows to `out`, and return the inner products of all of them."""
    total = torch.zeros_like(out, dtype=torch.float64)
    for row in rows:
        total += row
    out.copy_(total / total.new_full((), len(rows)))  # a GPU would invert a Python divisor
    stacked = torch.stack([*rows, out])
    return (stacked @ stacked.T).double()
