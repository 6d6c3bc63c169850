"""The mean of small gradients in one exchange: each rank receives all of them and averages them.

The direct all-reduce waits for its peers twice, which takes longer than adding a few thousand
values. Both give the same bits.
"""

from __future__ import annotations

from collections import Counter

import numpy as np
from torch import Tensor

from learners.peers.agreement import own_losses, quorum_reason
from learners.peers.direct import DirectAllReduce
from learners.peers.transport import Exchanges
from learners.reducers.angles import gram_matrix
from learners.reducers.rules import mean_of_rows
from workflow.averaging.blocks import StepReport
from workflow.data.types import Array


class GatheredMean(DirectAllReduce):
    """For learners on one host. Steps whose digests are compared take the direct all-reduce."""

    def run(self, report: StepReport, spare: Tensor | None = None) -> Exchanges[Tensor | None]:
        if self._traced or self._block.replicas > 1:
            return (yield from super().run(report, spare))
        gradients, checksums = yield from self._gather_all(report)
        usable = {name: values for name, values in gradients.items() if np.isfinite(values).all()}
        end = self._size - self._buffers
        with np.errstate(over="ignore"):
            known = {name: float(values[:end] @ values[:end]) for name, values in usable.items()}
        self.checker.check(
            self._step,
            self._inputs,
            report,
            checksums=checksums,
            losses=report.totals,
            squares=[known.get(name, np.nan) for name in gradients],
        )
        report.rejected = tuple(name for name in gradients if name not in usable)
        report.skipped = quorum_reason(len(usable), self._block.quorum)
        if report.skipped:
            return None
        update = self._update.numpy()
        update[:] = mean_of_rows([*usable.values()])
        if self._rank == self._block.aggregators[0]:
            report.gram = gram_matrix([values[:end] for values in (*usable.values(), update)])
        return self._update

    def _gather_all(self, report: StepReport) -> Exchanges[tuple[dict[str, Array], list[float]]]:
        """Exchange the losses. Return the gradients in the step's order, and the checksums."""
        checksum = float(self.checker.checksum())
        count = len(self._inputs)
        sent: Counter[int] = Counter()
        places = {}  # the sender of each gradient, and its part of that rank's message
        for gradient in self._inputs:
            sender = gradient.ranks[0]
            first = 2 * count + sent[sender] * self._size
            places[gradient.name] = (sender, slice(first, first + self._size))
            sent[sender] += 1
        message = np.zeros(count + (max(sent.values()) * self._size + 1) // 2 + 1)
        message[-1] = checksum
        message[:count] = own_losses(self._inputs, report)
        for name, values in self._own.items():
            message.view(np.float32)[places[name][1]] = values.numpy()
        table, _ = yield from self._all_gather(message)
        report.totals = [table.item(sender, i) for i, (sender, _) in enumerate(places.values())]
        words = table.view(np.float32)
        return {name: words[place] for name, place in places.items()}, table[:, -1].tolist()
