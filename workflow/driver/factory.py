"""Create the actors of a run from its plan.

Actor names end in their index, as in "learner-2". Secondary stream readers are named after their
stream.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from learners.replay import Shard
from workflow.data import plugins
from workflow.data.protocols import Attack
from workflow.driver.planning.adapters import learner_options
from workflow.driver.planning.plan import Plan
from workflow.driver.source.sources import secondary_reader
from workflow.ingest import chain as chains
from workflow.ingest.actors import packing
from workflow.ingest.actors.cursor import MakeReader
from workflow.ingest.actors.member_actor import MemberActor
from workflow.ingest.actors.secondary_actor import SecondaryStreamActor
from workflow.ingest.actors.transform_actor import TransformActor
from workflow.ingest.partition import ShardGroups, WindowGroups
from workflow.ingest.scheduling.stream_join import SecondaryStream
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    Executor,
    InlineExecutor,
    actor_index,
)
from workflow.training.replay.shard_server import ShardServer


def stores_frames(plan: Plan) -> bool:
    """Return whether large frames travel by reference. Users' replay shards receive values."""
    return plugins.load(plan.config.replay.use, "replay.use") is Shard and packing.may_store(
        plan.chain
    )


def group_shards(executor: Executor, plan: Plan) -> ShardGroups:
    """Give the shards of a node one server, unless each needs a core to cut out subgraphs."""
    parts = plan.config.parts
    return ShardGroups.of(parts) if plan.sampler else ShardGroups(executor.group_shards(parts))


class ActorFactory:
    """Starts the actors of one run on its executor.

    Attributes:
        groups: The replay shards of each server. By default, each has its own.
    """

    def __init__(
        self,
        executor: Executor,
        plan: Plan,
        make_reader: MakeReader,
        folder: Path | None = None,
        groups: ShardGroups | None = None,
    ) -> None:
        self.groups = groups or ShardGroups.of(plan.config.parts)
        self._executor = executor
        self._plan = plan
        self._config = plan.config
        self.make_reader = make_reader
        self._folder = folder  # the run folder
        self.inline = isinstance(executor, InlineExecutor)

    def transform(
        self, name: str, windows: WindowGroups | None = None
    ) -> tuple[ActorHandle, ActorFuture]:
        return self._transform(name, TransformActor, windows=windows, make_reader=self.make_reader)

    def member_transform(
        self, name: str, windows: WindowGroups | None = None
    ) -> tuple[ActorHandle, ActorFuture]:
        queue = self._config.source.stream.queue
        return self._transform(name, MemberActor, windows=windows, queue=queue)

    def _transform(
        self, name: str, kind: Callable[..., Any], **arguments: Any
    ) -> tuple[ActorHandle, ActorFuture]:
        arguments |= {
            "name": name,
            "chain": self._plan.chain,
            "normaliser": self._plan.normaliser,
            "seed": self._config.seed,
            "shards": self.groups,
            "tiles": self._config.source.tiles,
            "remote": not self.inline,
            "describes": self._plan.describes_samples,
            "assumptions": self._plan.assumptions,
        }
        if self._config.transforms.plasma_preview and actor_index(name) == 0:
            from producers.survey import PlasmaSurvey

            species = [
                r.split("/")[0] for r in chains.required_records(self._plan.chain) if "/" in r
            ]
            arguments["survey"] = PlasmaSurvey(species)
        return self._executor.start(name, "transform", kind, arguments)

    def partners(self) -> list[SecondaryStream]:
        """Describe the secondary streams. `StreamJoin` starts their readers."""
        found = []
        source = self._config.source
        for name, wanted in source.joined_streams.items():
            endpoint, make_reader = secondary_reader(source, name)
            node = f"partner-{name}"
            arguments = {"name": node, "make_reader": make_reader, "chain": self._plan.chain}
            start = partial(self._executor.start, node, "partner", SecondaryStreamActor, arguments)
            found.append(
                SecondaryStream(
                    name=name,
                    endpoint=endpoint,
                    window=wanted.window,
                    reordered=self._plan.reordered.get(name, ()),
                    start=start,
                    idle_timeout_s=source.stream.idle_timeout_s,
                    open_timeout_s=max(source.stream.open_timeout_s, source.idle_s or 0.0),
                    lost_timeout_s=max(source.stream.lost_timeout_s, source.idle_s or 0.0),
                )
            )
        return found

    def shard(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        """Start the server of the replay shard with this name."""
        parts = self.groups.members[self.groups.group_of[actor_index(name)]]
        arguments = {part: self._shard_arguments(part) for part in parts}
        if len(parts) > 1 and not self.inline:  # each shard gets its own policies
            arguments = {part: copy.deepcopy(own) for part, own in arguments.items()}
        server = {"make": self._plan.shard, "arguments": arguments, "remote": not self.inline}
        return self._executor.start(name, "shard", ShardServer, server)

    def _shard_arguments(self, part: int) -> dict[str, Any]:
        replay = self._config.replay
        arguments = {
            "part": part,
            "seed": self._config.seed,
            "now": replay.least_recent,
            "reservoir": replay.reservoir,
            "rows": replay.batch_size,
            "replayed": replay.replay_fraction,
            "keep": self._plan.keep,
            "draw": self._plan.draw,
            "evict": self._plan.evict,
            "memory_bytes": None if replay.memory_mb is None else int(replay.memory_mb * 2**20),
            "folder": None if self._folder is None else self._folder / "replay" / f"shard-{part}",
            "normaliser": self._plan.normaliser,
            "arrays": tuple(self._plan.model.needs()),
        }
        if self._plan.shard is Shard:
            arguments["defers"] = True
            arguments["for_gpu"] = self._executor.gpus() > 0 and not self._config.stays_on_cpu
        if self._config.reducer.votes:
            arguments["digests"] = True
        if chains.is_ragged(self._plan.chain):
            arguments["ragged"] = True
        if self._plan.sampler is not None:
            arguments["sampler"] = self._plan.sampler
        rules = {"grows": replay.recent is None, "meshes": chains.has_mesh(self._plan.chain)}
        return arguments | {name: rules[name] for name in rules if _shard_takes(replay.use, name)}

    def learner(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        arguments = {
            "name": name,
            "model": self._plan.model,
            "optimizer": self._plan.optimizer,
            "seed": self._config.seed,
            "attack": self._plan.attacks.get(actor_index(name)),
            "threads": self._config.learners.thread_count,
            **learner_options(self._config, self._plan.learner),
        }
        if self._config.learners.ema is not None:
            arguments["ema"] = self._config.learners.ema
        if self._config.learners.compile:
            arguments["compile"] = True
        attacks = {} if self._plan.reducer_ranks else self._plan.reducer_attacks
        return self._worker(name, "learner", self._plan.learner, arguments, attacks)

    def reducer(self, name: str) -> tuple[ActorHandle, ActorFuture]:
        plan = self._plan
        arguments = {"rule": plan.rule, "quorum": plan.configured_quorum}
        return self._worker(name, "reducer", plan.reducer, arguments, plan.reducer_attacks)

    def _worker(
        self,
        name: str,
        kind: str,
        use: Callable[..., Any] | None,
        arguments: Mapping[str, Any],
        attacks: Mapping[int, Attack],
    ) -> tuple[ActorHandle, ActorFuture]:
        from learners.peers.worker import start_worker

        options = {
            "use": use,
            "arguments": arguments,
            "inline": self.inline,
            "name": name,
            "aggregation": self._plan.aggregation,
            "reducer": kind == "reducer",
            "shard_attack": attacks.get(actor_index(name)),
        }
        return self._executor.start(name, kind, start_worker, options)


def _shard_takes(use: str, argument: str) -> bool:
    """Return whether a shard's class has an argument, or passes it on to Billow's."""
    make = plugins.load(use, "replay.use")
    parameters = plugins.parameters_of(make) or {}
    is_derived = isinstance(make, type) and issubclass(make, Shard)
    has_keywords = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    return argument in parameters or (is_derived and has_keywords)
