"""Build the reducers and the training loop of earlier releases."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from workflow import plugins
from workflow.compat.adapters.training.aggregation.base import Aggregator, SingleAggregator
from workflow.compat.adapters.training.aggregation.replicated import (
    ReplicaGroupAggregator,
    ReplicatedAggregator,
)
from workflow.compat.adapters.training.aggregation.sharded import ShardedAggregator
from workflow.compat.adapters.training.learner_group import UpdatedLearnerGroup
from workflow.compat.adapters.training.loop import TrainingLoop
from workflow.compat.adapters.training.sharded_optimizer import ShardedOptimizer
from workflow.driver.factory import ActorFactory
from workflow.driver.plan import Plan
from workflow.driver.training import make_coordinator
from workflow.protocols import Weighing
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, actor_index
from workflow.state.step_log import StepLog
from workflow.training.batch_scheduler import BatchScheduler
from workflow.training.learner_group import LearnerGroup

CHECKED = "learners.reducers.replica:ReplicaReducer"
COMPRESSING = "learners.reducers.compression:CompressingReducer"
STEPPING = "learners.reducers.optimizer_shard:OptimizerShardReducer"


class StepwiseFactory(ActorFactory):
    """Starts reducers that the driver calls in every step."""

    def reducer(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        return self._host.start(name, "reducer", *self._stepping_reducer(name))

    def _stepping_reducer(self, name: str) -> tuple[Callable[..., Any], dict[str, Any]]:
        """Like `_reducer`, with the sharded optimizer if it is configured."""
        kind, arguments = self._reducer(name)
        if self._config.reducer.sends == "weights":
            arguments |= {
                "use": kind,
                "optimizer": self._plan.optimizer,
                "threads": self._config.learners.threads,
            }
            kind = plugins.load(STEPPING, "reducer.sends")
        return kind, arguments

    def _reducer(self, name: str) -> tuple[Callable[..., Any], dict[str, Any]]:
        """Return a reducer's class and constructor arguments."""
        plan, wanted = self._plan, self._config.reducer
        arguments = {"rule": plan.rule, "quorum": plan.configured_quorum}
        if wanted.count > 1:
            sums = getattr(plan.rule, "of_sums", False)
            arguments = {"rule": None if sums else plan.rule, "compression": plan.compression}
        elif plan.compression is not None:
            arguments["compression"] = plan.compression
            return plugins.load(COMPRESSING, "reducer.compression"), arguments
        if wanted.copies > 1:
            attack = plan.reducer_attacks.get(actor_index(name))
            arguments |= {"use": plan.reducer, "attack": attack}
            return plugins.load(CHECKED, "reducer.replicas"), arguments
        return plan.reducer, arguments


def make_aggregator(
    plan: Plan,
    driver: DriverContext,
    start: Callable[[str], tuple[ActorHandle, ActorFuture]],
    team: LearnerGroup,
) -> Aggregator:
    """Build a single, sharded or replicated aggregator, with a sharded optimizer if configured."""
    wanted = plan.config.reducer
    reducers: Aggregator
    if wanted.count == 1 and wanted.copies > 1:
        reducers = ReplicatedAggregator(driver, start=start, copies=wanted.copies)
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
            sums=getattr(plan.rule, "of_sums", False),
            compares=isinstance(plan.rule, Weighing),
            quorum=plan.configured_quorum,
        )
        crews = [crew(first=i * wanted.count) for i in range(wanted.copies)]
        reducers = ReplicaGroupAggregator(driver, crews) if wanted.copies > 1 else crews[0]
    return ShardedOptimizer(driver, reducers, team) if wanted.sends == "weights" else reducers


def build_loop(
    driver: DriverContext,
    plan: Plan,
    actors: ActorFactory,
    feed: BatchScheduler,
    past: StepLog | None,
) -> TrainingLoop:
    """Start the learners and reducers of a run, and return their training loop."""
    config = plan.config
    learners = UpdatedLearnerGroup(
        driver,
        start=actors.learner,
        names=[f"learner-{i}" for i in range(config.learners.count)],
        silent_s=config.learners.silent_s,
        compare_weights=not config.reducer.votes,
    )
    start = StepwiseFactory(driver.host, plan, actors.make_reader).reducer
    reducers = make_aggregator(plan, driver, start, learners)
    voting = partial(make_coordinator, driver, plan, learners, reducers.compare)
    return TrainingLoop(
        driver,
        feed=feed,
        team=learners,
        reducers=reducers,
        quorum=plan.quorum,
        deadline_s=config.reducer.deadline_s,
        max_skipped=config.reducer.max_skipped,
        stand_in=plan.stand_in,
        past=past,
        rotate=bool(plan.attacks) or not plan.stand_in,
        mean=plan.mean,
        store_bytes=config.cluster.object_store_mb * 2**20,
        voting=voting if config.reducer.votes else None,
    )
