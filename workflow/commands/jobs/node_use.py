"""Foretell what each node of a Slurm job will run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby

from workflow.commands.jobs.settings import SlurmSettings
from workflow.config.loader import Config
from workflow.runtime.placement import TRAINING, ClusterNode, Placer
from workflow.system.plural import counted

ACTORS = {  # by kind; a replay shard is always beside its learner
    "transform": "transform actor",
    "partner": "secondary reader",
    "learner": "learner",
    "reducer": "reducer",
}

NodeUse = Counter[str]  # how many processes of each name


def node_uses(settings: SlurmSettings, config: Config, *, has_reducers: bool) -> list[NodeUse]:
    """Return the use of each node, if all have room for their actors' reservations.

    Raises:
        ConfigError: The simulation does not fit the job.
    """
    uses: list[NodeUse] = [Counter() for _ in range(settings.nodes)]
    uses[0]["driver"] = 1
    writers = settings.writer_nodes(config)
    name, count = _simulation(settings, config, writers)
    for index in range(count if writers else 0):
        uses[index % writers][name] += 1

    roles = [settings.writer_role] * writers + [TRAINING] * (settings.nodes - writers)
    nodes = [ClusterNode(id=str(i), host=f"{i:09}", role=role) for i, role in enumerate(roles)]
    placer = Placer(cpus={}, gpus={})
    for kind, count in config.nodes.items():
        if kind not in ACTORS or (kind == "reducer" and not has_reducers):
            continue
        for index in range(count):
            node = placer.place(f"{kind}-{index}", kind, nodes)
            assert node is not None
            uses[int(node.id)][ACTORS[kind]] += 1
    return uses


def _simulation(settings: SlurmSettings, config: Config, writers: int) -> tuple[str, int]:
    if settings.simulation:
        return "simulation rank", settings.tasks
    if (ensemble := config.source.ensemble) is not None:
        return "running member", min(ensemble.concurrency, ensemble.size)
    return "producer", writers


def describe_nodes(uses: Sequence[NodeUse]) -> Iterator[str]:
    """Yield a line for each range of nodes with the same use."""
    first = 1
    for use, alike in groupby(uses):
        last = first + len([*alike]) - 1
        nodes = f"node {first}" if first == last else f"nodes {first}-{last}, each"
        processes = ", ".join(counted(count, name) for name, count in use.items())
        yield f"{nodes}: {processes or 'idle'}"
        first = last + 1


def idle_nodes_warning(uses: Sequence[NodeUse], config: Config) -> str:
    """Return a warning if nodes would run nothing, or ""."""
    idle = sum(not use for use in uses)
    if not idle:
        return ""
    ensemble = config.source.ensemble
    keys = "learners.count" + (" or source.ensemble.concurrency" if ensemble else "")
    warning = f"{idle} of the job's {len(uses)} nodes would be idle"
    if ensemble and ensemble.launcher:
        warning += ", unless your launcher uses them"
    return f"{warning}. Ask for {counted(len(uses) - idle, 'node')}, or raise {keys}."
