"""Run the optimizer step on the reducers, one shard of the weights each.

    gradients -> update -> weight shards -> learners

The reducers are called one after the other.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from workflow.compat.adapters.training.aggregation.base import (
    Aggregator,
    StepGradients,
    WeightShards,
    wait_for,
)
from workflow.errors import BillowError, NodeLost, PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, RefList
from workflow.training.membership.learner_group import LearnerGroup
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
        self.driver = driver
        self.nodes = reducers.nodes
        self._reducers = reducers
        self._learners = team
        self._shares: Sequence[tuple[Any, ...]] = ()  # (weights, moments) references per shard

    def reduce(self, offered: StepGradients) -> None:
        self._reducers.reduce(replace(offered, decided=partial(self._decided, offered)))

    def _decided(self, offered: StepGradients, receipt: Mapping[str, Any], update: Any) -> None:
        step = PendingUpdate(offered=offered, receipt=receipt, update=update)
        if receipt.get("forged") or receipt.get("reason"):
            offered.decided(receipt, update)
        elif self._shares:
            step.of = [(share, None) for share in self._shares]
            self._advance(step)
        else:
            self._learners.state(partial(self._cut, step))

    def _cut(self, step: PendingUpdate, state: Any) -> None:
        """Create the shards from a learner's state."""
        count = len(self.nodes)
        step.of = [((state,), (share, count)) for share in range(count)]
        self._advance(step)

    def _advance(self, step: PendingUpdate) -> None:
        while (share := len(step.made)) < len(step.of):
            states, cut = step.of[share]
            arguments = RefList(states), step.update, cut
            call = self.driver.executor.call(self.nodes[share], "advance", *arguments, payloads=2)
            try:
                wait_for(self.driver, call, self.lose)
            except PayloadLost as error:  # learners can restore the weights, but not the moments
                self.driver.journal.write("optimizer/lost", step=step.offered.step, why=str(error))
                self._shares = ()
                self.reduce(step.offered)
                return
            except NodeLost:  # the reducer has been replaced
                continue
            step.made[share] = call.payloads
        self._shares = [*step.made.values()]
        weights = WeightShards(step=step.offered.step, shares=[made for made, _ in self._shares])
        step.offered.decided({**step.receipt, "step_s": time.monotonic() - step.began}, weights)

    def watch(self) -> None:
        self._reducers.watch()

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        self._reducers.lose(node, error)

    def shares(self) -> Sequence[Any]:
        return [moments for _, moments in self._shares]

    def state(self) -> dict[str, Any]:
        return self._reducers.state()

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        self._reducers.load_state(saved)
