"""Create the actors and the gradient aggregator of a run from its plan.

Actor names end in their index, as in "learner-2". Secondary stream readers are named after their
stream.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from workflow import plugins
from workflow.aggregation.base import Aggregator, SingleAggregator
from workflow.aggregation.local import LocalAggregator
from workflow.aggregation.replicated import ReplicaGroupAggregator, ReplicatedAggregator
from workflow.aggregation.sharded import ShardedAggregator
from workflow.driver.adapters import learner_options
from workflow.driver.plan import Plan
from workflow.driver.sources import secondary_reader
from workflow.ingest import chain as chains
from workflow.ingest import packing
from workflow.ingest.cursor import MakeReader
from workflow.ingest.secondary_actor import SecondaryStreamActor
from workflow.ingest.stream_join import SecondaryStream
from workflow.ingest.transform_actor import TransformActor
from workflow.protocols import Weighing
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    Executor,
    InlineExecutor,
    actor_index,
)
from workflow.training.learner_group import LearnerGroup
from workflow.training.sharded_optimizer import ShardedOptimizer

SURVEY = "producers.survey:PlasmaSurvey"  # loaded by name, like a plug-in
CHECKED = "learners.reducers.replica:ReplicaReducer"
COMPRESSING = "learners.reducers.compression:CompressingReducer"
PEER = "learners.peers.learner:make_peer"
STEPPING = "learners.reducers.optimizer_shard:OptimizerShardReducer"
SHARD = "learners.replay:Shard"


def stores_frames(plan: Plan) -> bool:
    """Return whether large frames travel by reference. Users' replay shards receive values."""
    return plan.shard is plugins.load(SHARD, "replay.use") and packing.may_store(plan.chain)


class ActorFactory:
    """Starts the actors of one run on its executor."""

    def __init__(
        self, host: Executor, plan: Plan, make_reader: MakeReader, folder: Path | None = None
    ) -> None:
        self._host, self._plan, self._config = host, plan, plan.config
        self._make_reader = make_reader
        self._folder = folder  # the run folder
        self.peers = plan.on_learners and not isinstance(host, InlineExecutor)

    def transform(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        arguments = {
            "name": name,
            "make_reader": self._make_reader,
            "chain": self._plan.chain,
            "normaliser": self._plan.normaliser,
            "seed": self._config.seed,
            "shards": self._config.parts,
            "tiles": self._config.source.tiles,
        }
        if self._config.transforms.look_at_plasma and actor_index(name) == 0:
            species = [
                r.split("/")[0] for r in chains.required_records(self._plan.chain) if "/" in r
            ]
            arguments["survey"] = plugins.load(SURVEY, "transforms.plasma_preview")(species)
        return self._host.start(name, "transform", TransformActor, arguments)

    def partners(self) -> list[SecondaryStream]:
        """Describe the secondary streams. `StreamJoin` starts their readers."""
        found = []
        for name, wanted in self._config.source.partners.items():
            way, make_reader = secondary_reader(self._config.source, name)
            node = f"partner-{name}"
            arguments = {
                "name": node,
                "make_reader": make_reader,
                "chain": self._plan.chain,
                "window": wanted.window,
                "tiles": self._config.source.tiles,
            }
            start = partial(self._host.start, node, "partner", SecondaryStreamActor, arguments)
            found.append(SecondaryStream(name=name, way=way, window=wanted.window, start=start))
        return found

    def shard(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        replay = self._config.replay
        arguments = {
            "part": actor_index(name),
            "seed": self._config.seed,
            "now": replay.now,
            "reservoir": replay.reservoir,
            "rows": replay.rows,
            "replayed": replay.replayed,
            "keep": self._plan.keep,
            "draw": self._plan.draw,
            "evict": self._plan.evict,
            "memory_bytes": None if replay.memory_mb is None else int(replay.memory_mb * 2**20),
            "folder": None if self._folder is None else self._folder / "replay" / name,
            "normaliser": self._plan.normaliser,
            "arrays": tuple(self._plan.model.needs()),
        }
        if self._config.reducer.votes:
            arguments["digests"] = True
        return self._host.start(name, "shard", self._plan.shard, arguments)

    def learner(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        arguments = {
            "name": name,
            "model": self._plan.model,
            "optimizer": self._plan.optimizer,
            "seed": self._config.seed,
            "attack": self._plan.attacks.get(actor_index(name)),
            "threads": self._config.learners.threads,
            **learner_options(self._config, self._plan.learner),
        }
        if not self.peers:
            return self._host.start(name, "learner", self._plan.learner, arguments)
        arguments |= {
            "rule": self._plan.rule,
            "gradients": self._plan.gradients,
            "voting": self._config.reducer.votes,
            "compression": self._plan.compression,
            "shard_attack": self._plan.reducer_attacks.get(actor_index(name)),
        }
        peer = partial(plugins.load(PEER, "learners.use"), self._plan.learner)
        return self._host.start(name, "learner", peer, arguments)

    def aggregator(self, driver: DriverContext, team: LearnerGroup) -> Aggregator:
        """Build the run's aggregator, and start its reducers if it has any."""
        config, compressed = self._config, self._plan.compression is not None
        if not (self.peers or (self._plan.on_learners and compressed)):
            return make_aggregator(self._plan, driver, self.reducer, team)
        kind, arguments = self._stepping_reducer("reducer")
        return LocalAggregator(
            driver,
            kind(**arguments),
            residuals=config.parts if compressed else 0,
            shards=config.learners.count if config.reducer.sends == "weights" else 0,
            learner_state=team.state,
        )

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
