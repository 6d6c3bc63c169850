"""One actor's share of a block of training steps.

The methods that need a message are generators. They yield the rank that they are waiting for, so
the same code runs in separate processes and, taking turns, in one thread.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import Any

import torch
from torch import Tensor

from learners.data.batches import gathered
from learners.stages.links import Links
from learners.stages.optimizer import StageOptimizer
from learners.stages.stage import Message, Pass, Stage
from workflow.averaging.pipeline import NonFinite, StageBlock, StageReport
from workflow.data.types import Batch
from workflow.monitor.diagnosis import activity


class BlockRunner:
    """Runs a stage's actions for the pipelines that are routed through this actor."""

    def __init__(
        self,
        stage: Stage,
        optimizer: StageOptimizer,
        links: Links,
        block: StageBlock,
        batches: Sequence[Batch],
    ) -> None:
        self._stage, self._optimizer, self._links, self._block = stage, optimizer, links, block
        self._rank, self._replicas = links.group.rank, block.routes[stage.index]
        self._pipelines = [i for i, rank in enumerate(self._replicas) if rank == self._rank]
        self._batches = {(batch.step, batch.part): batch for batch in batches}
        self._passes: dict[tuple[int, int], Pass] = {}
        self._defers = len(self._pipelines) > 1 and block.schedule != "greedy"
        self._deferred: deque[tuple[int, int, Callable[[], Any]]] = deque()
        # Unsplit learners sum in float64, which makes no difference to a mean of two.
        dtype = torch.float64 if block.schedule == "sync" and block.parts > 2 else torch.float32
        # Each pipeline has its own sum, so that the result does not depend on the routes.
        self._sums = {
            i: torch.zeros(optimizer.layout.size, dtype=dtype, device=stage.device)
            for i in self._pipelines
        }
        self._changes = {i: t.new_zeros(optimizer.buffers.size) for i, t in self._sums.items()}
        self._began = time.perf_counter()
        self.report = StageReport()

    def run(self) -> Generator[int]:
        """Run the block; raise NonFinite if it must be repeated without a micro-batch."""
        for kind, step, slot, age in self._block.actions(self._stage.index):
            parts = [slot * len(self._replicas) + i for i in self._pipelines]
            parts = [part for part in parts if part in self._block.steps[step]]
            match kind:
                case "forward":
                    for part in parts:
                        yield from self._forward(step, part, age)
                case "buffers":
                    yield from self._update_buffers(step)
                case "backward":
                    for part in parts:
                        yield from self._backward(step, part)
                case "update":
                    yield from self._update(step)

    def _neighbour(self, part: int, offset: int) -> int:
        return self._block.routes[self._stage.index + offset][part % len(self._replicas)]

    def _send(self, kind: str, peer: int, message: Message) -> None:
        self.report.sent_bytes[kind] += sum(tensor.nbytes for tensor in message.values())
        self._links.send(peer, message)

    def _receive(self, peer: int) -> Generator[int, None, Message]:
        """Wait for a message, and fill the wait with deferred weight gradients (ReCycle)."""
        while (message := self._links.poll(peer)) is None:
            if self._deferred:
                self._accumulate(*self._deferred.popleft())
                self.report.in_bubbles += 1
            else:
                began = time.perf_counter()
                yield peer
                self.report.idle_s += time.perf_counter() - began
        return message

    def _forward(self, step: int, part: int, age: int) -> Generator[int]:
        stage, (batch,) = self._stage, gathered([self._batches[step, part]])
        message = (yield from self._receive(self._neighbour(part, -1))) if stage.index else {}
        with self._optimizer.rewound(age):
            one = stage.forward(batch, message, density=self._block.density, defer=self._defers)
            if one.terms and not one.terms["total"].isfinite():
                raise NonFinite(step, part)
            if stage.last:
                self.report.losses[step, part] = {name: t.item() for name, t in one.terms.items()}
            else:
                self._send("forward", self._neighbour(part, 1), one.sent)
        if one.buffers:
            changes = self._optimizer.buffer_changes(one)
            if not changes.isfinite().all():
                raise NonFinite(step, part)
            self._changes[part % len(self._replicas)] += changes
        self._passes[step, part] = one
        self._measure()

    def _backward(self, step: int, part: int) -> Generator[int]:
        stage, one, greedy = self._stage, self._passes[step, part], self._block.schedule == "greedy"
        given = {} if stage.last or greedy else (yield from self._receive(self._neighbour(part, 1)))
        with activity.computing(earlier_s=one.forward_s, stage=stage.index):
            if self._defers:
                gradients, finish = stage.backward_inputs(one, given)
                self._deferred.append((step, part, finish))
                self.report.deferred += 1
            else:
                gradients = self._accumulate(step, part, lambda: stage.backward(one, given))
        if stage.index and not greedy:
            self._send("backward", self._neighbour(part, -1), gradients)

    def _accumulate(self, step: int, part: int, backward: Callable[[], Any]) -> Any:
        del self._passes[step, part]
        with self._optimizer.summing(self._sums[part % len(self._replicas)]):
            return backward()

    def _update_buffers(self, step: int) -> Generator[int]:
        if self._optimizer.buffers.size and (count := len(self._block.steps[step])):
            self._optimizer.buffers.add((yield from self._mean(self._changes, count)))
            for total in self._changes.values():
                total.zero_()

    def _update(self, step: int) -> Generator[int]:
        block, optimizer, norm = self._block, self._optimizer, 0.0
        while self._deferred:
            self._accumulate(*self._deferred.popleft())
        # Keep only the versions of the weights with which the next block begins.
        optimizer.remember(block.staleness(self._stage.index) - (max(block.steps) - step))
        if block.steps[step]:
            mean = yield from self._mean(self._sums, len(block.steps[step]))
            gradient = mean[: optimizer.layout.gradient_size]
            norm = whole = math.sqrt(gradient.dot(gradient))
            if optimizer.clip_norm is not None or not math.isfinite(norm):
                norm = float(torch.linalg.vector_norm(gradient, dtype=torch.float64))
            if not math.isfinite(norm):
                raise NonFinite(step, *block.steps[step])
            if optimizer.clip_norm is not None:
                whole = yield from self._whole_norm(norm)
            self._measure(mean)
            optimizer.step(step, mean, whole)
            for total in self._sums.values():
                total.zero_()
        self.report.updates[step] = norm, optimizer.optimizer.lr, time.perf_counter() - self._began

    def _mean(self, sums: dict[int, Tensor], count: int) -> Generator[int, None, Tensor]:
        """Average over the stage's replicas: each sums one chunk, in the order of the pipelines."""
        ranks = sorted(set(self._replicas))
        chunks = {str(i): total.tensor_split(len(ranks)) for i, total in sums.items()}
        shares = {r: {i: some[n] for i, some in chunks.items()} for n, r in enumerate(ranks)}
        pieces = yield from self._exchange(shares)
        total, *others = (pieces[str(i)] for i in range(len(self._replicas)))
        for other in others:
            total += other
        own = {str(self._rank): total.div_(count).float()}
        means = yield from self._exchange(dict.fromkeys(ranks, own))
        return torch.cat([means[str(r)] for r in ranks]) if ranks[1:] else own[str(self._rank)]

    def _whole_norm(self, norm: float) -> Generator[int, None, float]:
        routes = self._block.routes
        ranks = sorted({route[i] for route in routes for i in self._pipelines})
        own = {str(self._stage.index): torch.tensor(norm, dtype=torch.float64)}
        norms = yield from self._exchange(dict.fromkeys(ranks, own))
        return math.hypot(*(float(norms[str(stage)]) for stage in range(len(routes))))

    def _exchange(self, messages: dict[int, Message]) -> Generator[int, None, Message]:
        """Send each rank its message, and merge those for this rank."""
        merged = dict(messages.pop(self._rank))
        for peer, message in messages.items():
            self._send("averaging", peer, message)
        for peer in messages:
            merged |= yield from self._receive(peer)
        return {key: tensor.to(self._stage.device) for key, tensor in merged.items()}

    def _measure(self, *more: Tensor) -> None:
        gradients = {t.data_ptr(): t.nbytes for t in (*self._sums.values(), *more)}
        saved = sum(sum(one.saved_bytes.values()) for one in self._passes.values())
        report = self.report
        report.activation_bytes = max(report.activation_bytes, saved)
        report.memory_bytes = max(report.memory_bytes, saved + sum(gradients.values()))
