"""Start the reducers of earlier releases, and build their aggregator."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from workflow.averaging.traits import RuleTraits
from workflow.compat.adapters.averager import Averager
from workflow.compat.adapters.reducers import (
    CompressingReducer,
    OptimizerShardReducer,
    ReplicaReducer,
)
from workflow.compat.adapters.training.aggregation.base import Aggregator, SingleAggregator
from workflow.compat.adapters.training.aggregation.replicated import (
    ReplicaGroupAggregator,
    ReplicatedAggregator,
)
from workflow.compat.adapters.training.aggregation.sharded import ShardedAggregator
from workflow.compat.adapters.training.sharded_optimizer import ShardedOptimizer
from workflow.driver.factory import ActorFactory
from workflow.driver.planning.plan import Plan
from workflow.protocols import Weighing
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, actor_index
from workflow.training.membership.learner_group import LearnerGroup


class StepwiseFactory(ActorFactory):
    """Starts reducers that the driver calls in every step."""

    def reducer(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        return self._executor.start(name, "reducer", *self._stepping_reducer(name))

    def _stepping_reducer(self, name: str) -> tuple[Callable[..., Any], dict[str, Any]]:
        """Like `_reducer`, with the sharded optimizer if it is configured."""
        kind, arguments = self._reducer(name)
        if self._config.reducer.sends == "weights":
            arguments |= {
                "use": kind,
                "optimizer": self._plan.optimizer,
                "threads": self._config.learners.thread_count,
            }
            kind = OptimizerShardReducer
        return kind, arguments

    def _reducer(self, name: str) -> tuple[Callable[..., Any], dict[str, Any]]:
        """Return a reducer's class and constructor arguments."""
        plan, wanted = self._plan, self._config.reducer
        kind = plan.reducer
        arguments = {"rule": plan.rule, "quorum": plan.configured_quorum}
        if wanted.count > 1:
            kind = plan.reducer if wanted.use else Averager
            sums = RuleTraits.of(plan.rule).of_sums
            arguments = {"rule": None if sums else plan.rule, "compression": plan.compression}
        elif plan.compression is not None:
            arguments["compression"] = plan.compression
            return CompressingReducer, arguments
        if wanted.replicas > 1:
            attack = plan.reducer_attacks.get(actor_index(name))
            arguments |= {"use": kind, "attack": attack}
            return ReplicaReducer, arguments
        return kind, arguments


def make_aggregator(
    plan: Plan,
    driver: DriverContext,
    start: Callable[[str], tuple[ActorHandle, ActorFuture]],
    team: LearnerGroup,
) -> Aggregator:
    """Build a single, sharded or replicated aggregator, with a sharded optimizer if configured."""
    wanted = plan.config.reducer
    reducers: Aggregator
    if wanted.count == 1 and wanted.replicas > 1:
        reducers = ReplicatedAggregator(driver, start=start, copies=wanted.replicas)
    elif wanted.count == 1:
        reducers = SingleAggregator(driver, start=start)
    else:
        crew = partial(
            ShardedAggregator,
            driver,
            start=start,
            count=wanted.count,
            averaging=plan.averaging,
            compressed=plan.compression is not None,
            sums=RuleTraits.of(plan.rule).of_sums,
            compares=isinstance(plan.rule, Weighing),
            quorum=plan.configured_quorum,
        )
        crews = [crew(first=i * wanted.count) for i in range(wanted.replicas)]
        reducers = ReplicaGroupAggregator(driver, crews) if wanted.replicas > 1 else crews[0]
    return ShardedOptimizer(driver, reducers, team) if wanted.sends == "weights" else reducers
