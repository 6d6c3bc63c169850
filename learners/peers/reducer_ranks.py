"""Variants of the direct all-reduce for runs with reducers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import torch

from learners.peers.chunks import is_finite
from learners.peers.direct import DirectAllReduce, Finding, Owners, Rows
from learners.peers.transport import Exchanges
from learners.reducers import median
from learners.reducers.pairwise import centred_gram
from learners.reducers.rules import weighted_sum
from workflow.averaging.blocks import StepReport
from workflow.protocols import Rule, Weighing
from workflow.types import Array, Gradient, Update


class ReducerPlugin(Protocol):
    """A `reducer.use` class; see `learners.reducers.reducer.Reducer.reduce`."""

    def reduce(self, step: int, *gradients: Any) -> tuple[Mapping[str, Any], Update]: ...


class WeighingAllReduce(DirectAllReduce):
    """Shards a rule that compares whole gradients, by first summing the chunks' inner products.

    The rounding of that sum depends on the number of aggregators.
    """

    def _sharded(self) -> bool:
        return True

    def _fit_rule(self, rows: Rows, used: Sequence[int]) -> Exchanges[Rule]:
        rule = yield from super()._fit_rule(rows, used)
        if not isinstance(rule, Weighing) or not used:
            return rule
        gram = np.zeros((len(used), len(used)))
        for all_rows in rows.values():
            if all(is_finite(all_rows[i]) for i in used):  # otherwise this round is discarded
                stacked = np.stack([all_rows[i].numpy() for i in used])
                gram += centred_gram(stacked, median(stacked))
        table, _ = yield from self._all_gather(gram.ravel())
        total, weighing = table.sum(axis=0).reshape(gram.shape), rule

        def weigh(offers: Array) -> Array:
            return weighted_sum(offers, weighing.weights(total))

        return weigh


class PluginAllReduce(DirectAllReduce):
    """Calls a `reducer.use` class with whole gradients.

    Attributes:
        plugin: Its instance, on the reducers.
    """

    plugin: ReducerPlugin

    def _sharded(self) -> bool:
        return False

    def begin(self, *arguments: Any) -> None:
        super().begin(*arguments)
        self._findings: dict[Owners, Finding] = {}

    def _aggregate(
        self, rows: Rows, left_out: frozenset[int], report: StepReport
    ) -> Exchanges[dict[Owners, Finding]]:
        yield from ()
        for chunk, all_rows in rows.items() if not self._findings else ():
            receipt, update = self._call([row.numpy() for row in all_rows])
            report.metrics = dict(receipt)
            if receipt.get("forged"):  # their digests were checked when they were loaded
                self._findings[chunk.owners] = Finding(frozenset(), "rule: it named a forgery")
            elif update.values is None:
                self._findings[chunk.owners] = Finding(frozenset(), update.reason or "rule")
            else:
                self._results.copy_(torch.tensor(update.values))
                self._attack(chunk)
                unused = [i for i, c in enumerate(self._inputs) if c.name not in receipt["used"]]
                self._findings[chunk.owners] = Finding(frozenset(unused))
        return self._findings

    def _call(self, rows: Sequence[Array]) -> tuple[Mapping[str, Any], Update]:
        gradients = [
            Gradient(
                learner=one.name,
                step=self._step,
                part=one.part,
                values=values.copy(),
                rows=(),
                digest=one.digest,
                buffers=self._buffers,
            )
            for one, values in sorted(zip(self._inputs, rows, strict=True), key=lambda p: p[0].name)
        ]
        names = [gradient.learner for gradient in gradients]
        if not self._voting:
            return self.plugin.reduce(self._step, gradients, names, names)
        voted = {gradient.learner: gradient.digest for gradient in gradients}
        return self.plugin.reduce(self._step, gradients, voted, self._block.unverified)
