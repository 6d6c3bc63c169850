"""Variants of the direct all-reduce for runs with reducers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from learners.peers.chunks import Chunk, split, split_among
from learners.peers.direct import DirectAllReduce
from learners.peers.phases.aggregation import ChunkRows, Finding, Owners
from learners.reducers.angles import gram_matrix
from workflow.averaging.blocks import Block, Contribution, StepReport
from workflow.data.arrays.digests import digest_of
from workflow.data.types import Array, Gradient, Update


class ReducerPlugin(Protocol):
    """A `reducer.use` class; see `learners.reducers.reducer.Reducer`."""

    def reduce(
        self, step: int, *gradients: Any, **options: Any
    ) -> tuple[Mapping[str, Any], Update]: ...


@dataclass(frozen=True)
class PluginResult:
    """What a `reducer.use` class made of one chunk of the gradients.

    Attributes:
        values: That chunk of the update, or None.
        finding: The gradients that it left out, or why there are no values.
        metrics: The metadata that it returned.
    """

    values: Array | None
    finding: Finding
    metrics: Mapping[str, Any]


class PluginAllReduce(DirectAllReduce):
    """Calls a `reducer.use` class with whole gradients, once in each step.

    Attributes:
        plugin: Its instance, on the reducers.
    """

    plugin: ReducerPlugin

    def _buckets(self, block: Block) -> list[list[Chunk]]:
        return [split(0, self._size, block, 1)]

    def _is_exact(self) -> bool:
        return True

    def _shares_norms(self) -> bool:
        return False

    def begin(self, step: int, inputs: Sequence[Contribution], own: Mapping[str, Tensor]) -> None:
        super().begin(step, inputs, own)
        self._findings: dict[Owners, Finding] = {}

    def _aggregate(
        self, rows: ChunkRows, left_out: frozenset[int], report: StepReport
    ) -> dict[Owners, Finding]:
        for chunk, all_rows in rows.items():
            if chunk.owners not in self._findings:
                result = self._call(chunk, [row.numpy() for row in all_rows])
                report.metrics = dict(result.metrics)
                self._findings[chunk.owners] = result.finding
        return self._findings

    def _call(self, chunk: Chunk, rows: Sequence[Array]) -> PluginResult:
        """Pass one chunk of all gradients to the class, and write its result to `_results`."""
        gradients = [
            Gradient(
                learner=contribution.name,
                step=self._step,
                part=contribution.part,
                values=values.copy(),
                sample_keys=(),
                digest=self._digest(contribution, values),
                buffers=self._buffers_in(chunk),
            )
            for contribution, values in zip(self._inputs, rows, strict=True)
        ]
        gradients.sort(key=lambda gradient: gradient.learner)
        names = [gradient.learner for gradient in gradients]
        about: tuple[Any, Any] = (names, names)  # those expected, and the senders
        if self._voting:
            voted = {gradient.learner: gradient.digest for gradient in gradients}
            about = (voted, self._block.unverified)
        options = {} if self.carried is None else {"memory": self.carried}
        metrics, update = self.plugin.reduce(self._step, gradients, *about, **options)

        if metrics.get("forged"):  # their digests were checked when they were loaded
            return PluginResult(None, Finding(frozenset(), "rule: it named a forgery"), metrics)
        if update.values is None:
            return PluginResult(None, Finding(frozenset(), update.reason or "rule"), metrics)
        chunk.of(self._results).copy_(torch.tensor(update.values))
        self._attack(chunk)
        unused = (i for i, c in enumerate(self._inputs) if c.name not in metrics["used"])
        return PluginResult(update.values, Finding(frozenset(unused)), metrics)

    def _digest(self, contribution: Contribution, values: Array) -> str:
        return contribution.digest


class ShardedPluginAllReduce(PluginAllReduce):
    """Calls a coordinate-wise `reducer.use` class with one chunk of all gradients.

    A reducer always gets the same chunk, so its instance may keep state for each coordinate. If
    another chunk's reducer leaves out a gradient, it is called again, with NaN in that gradient.
    """

    def _buckets(self, block: Block) -> list[list[Chunk]]:
        return [split_among(0, self._size, block.chunk_owners)]

    def begin(self, step: int, inputs: Sequence[Contribution], own: Mapping[str, Tensor]) -> None:
        super().begin(step, inputs, own)
        self._rejected = ()  # only the class knows which gradients it can use

    def _aggregate(
        self, rows: ChunkRows, left_out: frozenset[int], report: StepReport
    ) -> dict[Owners, Finding]:
        for chunk, all_rows in rows.items():
            first = self._findings.get(chunk.owners)
            if first is not None and left_out <= first.unusable:
                continue
            arrays = [row.numpy() for row in all_rows]
            for i in left_out:
                arrays[i] = np.full_like(arrays[i], np.nan)
            result = self._call(chunk, arrays)
            if first is None:
                self._findings[chunk.owners] = result.finding
                report.problems |= self._reasons(result, arrays)
            else:
                # The unusable gradients remain its own finding, which other replicas must share.
                failure = result.finding.failure
                if not failure and result.finding.unusable != left_out:
                    failure = "rule: the chunks of reducer.use disagree on the usable gradients"
                self._findings[chunk.owners] = Finding(first.unusable, failure)
            report.gram = self._inner_products(chunk, arrays, result)
        return dict(self._findings)

    def _digest(self, contribution: Contribution, values: Array) -> str:
        return digest_of({"values": values}) if contribution.digest else ""

    def _reasons(self, result: PluginResult, arrays: Sequence[Array]) -> dict[str, str]:
        """Return why the class left finite gradients out, as far as it says."""
        suspects = result.metrics.get("suspects", {})
        finite = (i for i in result.finding.unusable if np.isfinite(arrays[i]).all())
        names = [self._inputs[i].name for i in finite]
        return {name: suspects[name] for name in names if name in suspects}

    def _inner_products(
        self, chunk: Chunk, rows: Sequence[Array], result: PluginResult
    ) -> Array | None:
        """Return this chunk's share of `StepReport.gram`. The class's norms cover only a chunk."""
        if result.values is None or self._rank != chunk.owners[0]:
            return None
        used = [row for i, row in enumerate(rows) if i not in result.finding.unusable]
        return gram_matrix([*used, result.values])
