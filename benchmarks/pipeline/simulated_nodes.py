"""A cluster of many nodes on one machine, for `many_learners`.

The first node's reader, window actor and replay server are processes of their own. Those of the
other nodes share one process per kind, and so do all learners. The learners compute nothing, and
report what the ranks of the collective mean or of a robust rule do in steps of 100 ms. The rest is
a run's code.

Two cores cannot do the work of many nodes in real time. The learners then wait for longer than they
report, so that the data keeps up with them as it would on a cluster.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import ray

from learners.peers.collective import MEASURE_EVERY, REPORTERS
from learners.peers.worker import Worker
from workflow.averaging import step_table
from workflow.averaging.blocks import Block, BlockReport, StepReport
from workflow.averaging.schemes import GroupSpec
from workflow.data.types import Array
from workflow.runtime import ray_executor
from workflow.runtime.executor import ActorFuture, ActorHandle

STEP_S = 0.1
FIRST_NODE = ("transform-0", "window-0", "shard-0")
REAL_TIME_BOXES = 80  # per output; more take longer than its steps


class SimulatedLearner:
    """Answers for one rank. All other calls go to a real learner, which the ranks share."""

    def __init__(self, real: Worker) -> None:
        self._real = real

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def listen(self, group: GroupSpec, shape: object) -> str:
        self._rank, self._size = group.rank, group.size
        self._name = f"learner-{group.members[group.rank]}"
        return ""

    def connect(self, endpoints: object, *schedule: object) -> None:
        """Do nothing: no gradient is exchanged."""

    def train(self, block: Block, batches: Sequence[Any], *carried: object) -> BlockReport:
        is_mean = self._real._aggregation.is_mean
        steps = self._steps_of_mean(block) if is_mean else self._steps_of_rule(block)
        seconds, weights = len(steps) * STEP_S, self._real.digest() if block.hashed else ""
        return BlockReport(steps=steps, weights=weights, total_s=seconds, working_s=seconds)

    def _steps_of_rule(self, block: Block) -> Sequence[StepReport]:
        steps = []
        for i, (step, inputs) in enumerate(block.steps.items(), 1):
            reports_gram = self._rank == block.aggregators[0]
            report = StepReport(
                losses={self._name: ({"total": 1 / (1 + step)}, STEP_S)},
                totals=[1 / (1 + step)] * len(inputs),
                gram=_noisy_gram(len(inputs) + 1).copy() if reports_gram else None,
                lr=0.01,
                ended_s=i * STEP_S,
            )
            steps.append(report)
        return steps

    def _steps_of_mean(self, block: Block) -> Sequence[StepReport]:
        reports_all = not self._rank % math.ceil(self._size / REPORTERS)
        steps = []
        for i, (step, inputs) in enumerate(block.steps.items(), 1):
            name, metrics = inputs[self._rank].name, dict[str, Any](norm=1.0)
            if not step % MEASURE_EVERY:
                metrics |= {key: {name: 0.5} for key in ("norms", "cosines", "agreement")}
            report = StepReport(
                losses={name: ({"total": 1 / (1 + step)}, STEP_S)},
                totals=[1 / (1 + step)] * len(inputs) if reports_all else (),
                metrics=metrics,
                lr=0.01,
                ended_s=i * STEP_S,
            )
            steps.append(report)
        return step_table.tabulate(steps) if self._size > step_table.MANY_RANKS else steps


@cache
def _noisy_gram(count: int) -> Array:
    vectors = 1 + np.random.default_rng(0).standard_normal((count, 64))
    return vectors @ vectors.T


class Host:
    """One process for many actors of a kind."""

    def __init__(self) -> None:
        self._actors: dict[str, Any] = {}

    def start(self, name: str, factory: Callable[..., Any], arguments: Mapping[str, Any]) -> Any:
        self._actors[name] = ray_executor._Actor(factory, arguments)
        return self.about(name)

    def about(self, name: str) -> Any:
        return self._actors[name].about()

    def invoke(self, name: str, order: tuple[Any, ...], *payloads: Any) -> Any:
        method, _, *rest = order  # a poll that waited would hold up the other actors
        return self._actors[name].invoke((method, 0.0, *rest), *payloads)

    def gather(self, name: str, *arguments: Any) -> Any:
        return self._actors[name].gather(*arguments)


class LearnerHost:
    """The same for the learners, which finish a block together once its steps' time has passed."""

    def __init__(self, slowdown: float) -> None:
        self._slowdown = slowdown
        self._is_held = False
        self._host = Host()
        self._learner: Any = None
        self._ends_at: dict[int, float] = {}  # by the number of blocks before it
        self._blocks = Counter[str]()  # that each learner has received

    async def start(
        self, name: str, factory: Callable[..., Any], arguments: Mapping[str, Any]
    ) -> Any:
        self._learner = self._learner or factory(**arguments)
        return self._host.start(name, SimulatedLearner, {"real": self._learner})

    async def hold(self) -> None:
        """Finish no further block."""
        self._is_held = True

    async def about(self, name: str) -> Any:
        await self._finish_blocks(name)
        return self._host.about(name)

    async def invoke(self, name: str, *arguments: Any) -> Any:
        result = self._host.invoke(name, *arguments)
        if isinstance(result, BlockReport):
            before = self._blocks[name]
            begins_at = max(time.monotonic(), self._ends_at.get(before - 1, 0.0))
            self._ends_at.setdefault(before, begins_at + self._slowdown * result.total_s)
            self._blocks[name] += 1
        await self._finish_blocks(name)
        return result

    async def _finish_blocks(self, name: str) -> None:
        await asyncio.sleep(self._ends_at.get(self._blocks[name] - 1, 0.0) - time.monotonic())
        if self._is_held:
            await asyncio.Event().wait()


@dataclass(frozen=True)
class Method:
    """A method of a host, as seen through one of its actors."""

    method: Any
    name: str

    def options(self, **options: Any) -> Method:
        return Method(self.method.options(**options), self.name)

    def remote(self, *arguments: Any) -> Any:
        return self.method.remote(self.name, *arguments)


def _member(host: Any, name: str, *methods: str) -> SimpleNamespace:
    return SimpleNamespace(**{method: Method(getattr(host, method), name) for method in methods})


class SimulatedNodes(ray_executor.RayExecutor):
    """Deals actors to `nodes` nodes in turn, as on a cluster. An output has so many `boxes`.

    Attributes:
        counts: The driver's "calls", and the "objects" that they return.
        first_node: The process IDs of the first node's actors, by kind.
        slowdown: By how much the steps are stretched.
    """

    def __init__(self, nodes: int, boxes: int) -> None:
        super().__init__(address=None, object_store_mb=512, cpus={}, gpus={})
        self.counts = Counter[str]()
        self.first_node: dict[str, int] = {}
        self._size = nodes
        self.slowdown = max(1.0, boxes / REAL_TIME_BOXES)
        self._hosts = {kind: _start(Host) for kind in ("transform", "window", "shard")}
        self._hosts["learner"] = _start(LearnerHost, self.slowdown, max_concurrency=10_000)

    def hold_learners(self) -> None:
        """Leave the run with nothing to do but to wait for its learners."""
        self._hosts["learner"].hold.remote()

    def _planned_node(self, shard: int) -> str:
        return str(shard % self._size)

    def start(
        self,
        name: str,
        kind: str,
        factory: Callable[..., Any],
        arguments: Mapping[str, Any],
        **options: Any,
    ) -> tuple[ActorHandle, ActorFuture]:
        host = self._hosts.get(kind)
        if host is None or name in FIRST_NODE:
            return super().start(name, kind, factory, arguments, **options)
        methods = ["invoke", "about"] if kind == "learner" else ["invoke", "about", "gather"]
        node = ActorHandle(name=name, kind=kind, engine=_member(host, name, *methods))
        reference = host.start.remote(name, factory, dict(arguments))
        return node, ActorFuture(node=node, method="start", reference=reference, payloads=())

    def about(self, node: ActorHandle) -> ActorFuture:
        self.counts.update(calls=1, objects=1)
        return super().about(node)

    def call(self, node: ActorHandle, method: str, *arguments: Any, **options: Any) -> ActorFuture:
        self.counts.update(calls=1, objects=1 + options.get("payloads", 0))
        if node.name in FIRST_NODE and node.pid is not None:
            self.first_node[node.kind] = node.pid
        return super().call(node, method, *arguments, **options)

    def gather(self, node: ActorHandle, method: str, **options: Any) -> ActorFuture:
        self.counts.update(calls=1, objects=1 + options["most"] * options["payloads"])
        return super().gather(node, method, **options)

    def keep(self, value: Any) -> Any:
        self.counts.update(objects=1)
        return super().keep(value)

    def kill(self, node: ActorHandle) -> None:
        if not isinstance(node.engine, SimpleNamespace):
            super().kill(node)


def _start(host: type, *arguments: Any, **options: Any) -> Any:
    actor_class: Any = ray.remote(host)
    return actor_class.options(num_cpus=0, **options).remote(*arguments)
