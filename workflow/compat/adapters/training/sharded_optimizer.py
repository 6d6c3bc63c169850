"""Run the optimizer step on the reducers, one shard of the weights each.

    gradients -> update -> weight shards -> learners

Shards outlive the actors that produce them. If a reducer dies or hangs, another takes over its
shard and no step is lost. The step itself is in `learners.reducers.optimizer_shard`.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from workflow.compat.adapters.training.aggregation.base import (
    Aggregator,
    StepGradients,
    WeightShards,
)
from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, RefList, object_exists
from workflow.training.learner_group import LearnerGroup
from workflow.training.stragglers import REMEMBERED, straggler_timeout
from workflow.types import Array


@dataclass(eq=False, kw_only=True)
class PendingUpdate:
    """An update that has not yet been applied to all weight shards."""

    offered: StepGradients
    receipt: Mapping[str, Any]
    update: Any
    of: Sequence[tuple[Sequence[Any], tuple[int, int] | None]] = ()  # input state per shard
    # reducers asked so far, by shard
    asked: dict[int, list[ActorHandle]] = field(default_factory=lambda: defaultdict(list))
    made: dict[int, tuple[Any, ...]] = field(default_factory=dict)  # result references, by shard
    began: float = field(default_factory=lambda: time.monotonic())  # [s]


class ShardedOptimizer(Aggregator):
    """Wraps an aggregator so that it also runs the optimizer step and returns weights."""

    def __init__(self, driver: DriverContext, reducers: Aggregator, team: LearnerGroup) -> None:
        self.driver, self._reducers, self._team = driver, reducers, team
        self.nodes, self._count = reducers.nodes, len(reducers.nodes)
        self._shares: Sequence[tuple[Any, ...]] = ()  # (weights, moments) references per shard
        self._step: PendingUpdate | None = None
        self._took_s: deque[float] = deque(maxlen=REMEMBERED)

    def reduce(self, offered: StepGradients) -> None:
        self._reducers.reduce(replace(offered, decided=partial(self._decided, offered)))

    def _decided(self, offered: StepGradients, receipt: Mapping[str, Any], update: Any) -> None:
        if receipt.get("forged") or receipt.get("reason"):
            offered.decided(receipt, update)
            return
        self._step = PendingUpdate(offered=offered, receipt=receipt, update=update)
        if self._shares:
            self._ask_all(self._step, [(share, None) for share in self._shares])
        else:  # create the shards from a learner's state
            self._team.state(partial(self._cut, self._step))

    def watch(self) -> None:
        """Request overdue shards from another reducer."""
        self._reducers.watch()
        step = self._step
        if step is not None and len(self.nodes) > 1:
            passed = (time.monotonic() - step.began) / straggler_timeout(self._took_s)
            for share in range(len(step.of)):
                if share not in step.made and passed > len(step.asked[share]):
                    self._ask(step, share)

    # ------------------------------------------------------------ internals

    def _cut(self, step: PendingUpdate, state: Any) -> None:
        self._ask_all(step, [((state,), (i, self._count)) for i in range(self._count)])

    def _ask_all(
        self, step: PendingUpdate, of: Sequence[tuple[Sequence[Any], tuple[int, int] | None]]
    ) -> None:
        step.of = of
        for share in range(len(of)):
            self._ask(step, share)

    def _ask(self, step: PendingUpdate, share: int) -> None:
        """Request a shard from its own reducer if ready, otherwise from one not yet asked."""
        own, ready = self.nodes[share % len(self.nodes)], self._reducers.ready() or self.nodes
        asked = step.asked[share]
        others = [node for node in ready if node not in asked] or ready
        node = own if own in ready and not asked else others[(share + len(asked)) % len(others)]
        asked.append(node)
        states, cut = step.of[share]
        call = self.driver.host.call(node, "advance", RefList(states), step.update, cut, payloads=2)
        self.driver.inbox.expect(
            call,
            lambda _: self._made(step, share, call.payloads),
            partial(self._failed, step, share, node),
            within_s=self.driver.patience_s,
        )

    def _failed(
        self, step: PendingUpdate, share: int, node: ActorHandle, error: BillowError
    ) -> None:
        if isinstance(error, PayloadLost):
            self._lost(step, error)
            return
        self.lose(node, error)
        if step is self._step and share not in step.made:
            self._ask(step, share)

    def _lost(self, step: PendingUpdate, error: BillowError) -> None:
        """Redo a step whose input was lost. Learners can restore lost weights but not moments."""
        if step is self._step:
            if not all(
                object_exists(self.driver.host, one) for share in self._shares for one in share
            ):
                self.driver.journal.write("optimizer/lost", step=step.offered.step, why=str(error))
                self._shares = ()
            self._step = None
            self.reduce(step.offered)

    def _made(self, step: PendingUpdate, share: int, state: tuple[Any, ...]) -> None:
        if step is not self._step:
            return  # another reducer finished first
        step.made.setdefault(share, state)
        if len(step.made) == len(step.of):
            self._step, self._shares = None, [step.made[i] for i in range(len(step.of))]
            took_s = time.monotonic() - step.began
            self._took_s.append(took_s)
            weights = WeightShards(
                step=step.offered.step, shares=[made for made, _ in self._shares]
            )
            step.offered.decided({**step.receipt, "step_s": took_s}, weights)

    # ------------------------------------------------------------ Aggregator interface

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        self._reducers.lose(node, error)

    def shares(self) -> Sequence[Any]:
        return [moments for _, moments in self._shares]

    def state(self) -> dict[str, Any]:
        return self._reducers.state()

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        self._reducers.load_state(saved)
