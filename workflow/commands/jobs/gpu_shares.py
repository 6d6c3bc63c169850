"""Divide the GPUs of a Slurm job's nodes between training and the simulation."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.commands.jobs import slurm_options
from workflow.commands.jobs.settings import SlurmSettings
from workflow.commands.jobs.slurm_commands import granted, node_field
from workflow.commands.jobs.slurm_options import count_gpus
from workflow.config.ensemble import EnsembleConfig
from workflow.config.loader import Config
from workflow.system import gpus

BUILT_IN = "producers."  # these compute on the CPU


@dataclass(frozen=True, kw_only=True)
class JobGpus:
    """The GPUs of a job.

    Attributes:
        per_node: How many it has on every node.
        from_slurm: Slurm has granted them, so a step must ask for them. Otherwise it must not.
        variables: What lists them, if neither Slurm nor the user has done that.
    """

    per_node: int
    from_slurm: bool = False
    variables: dict[str, str] = field(default_factory=dict)


def job_gpus(nodes: Sequence[str]) -> JobGpus:
    """Return what Slurm has granted this job or, where it manages no GPUs, those of this node."""
    listed = gpus.listed()
    installed = gpus.installed() if listed is None else {}
    here = len(listed or gpus.listed(installed) or ())
    if not here:
        return JobGpus(per_node=0)
    if listed and "SLURM_GPUS_PER_NODE" in os.environ:
        return JobGpus(per_node=here, from_slurm=True)
    managed = [*map(count_gpus, node_field(nodes, "%G"))]
    if managed and not any(managed):
        return JobGpus(per_node=here, variables=installed)
    if listed is None:  # they are other jobs'
        return JobGpus(per_node=0)
    per_node = min([here, *managed, *map(count_gpus, granted("GRES"))])
    return JobGpus(per_node=per_node, from_slurm=per_node > 0)


def cpu_training_warning(config: Config, unlisted_on: Sequence[str], *, has_gpus: bool) -> str:
    """Return a warning if learners will use the CPUs of GPU nodes, or "".

    Args:
        config: That of the run.
        unlisted_on: The training nodes that seem to have GPUs, but list none for the job.
        has_gpus: The job has GPUs.
    """
    if not _gpus_per_actor(config)["learner"] and (has_gpus or unlisted_on):
        return (
            "The nodes have GPUs, but the learners use the CPUs, as learners.model.device or "
            "cluster.gpus says."
        )
    if not unlisted_on:
        return ""
    return (
        f"The job cannot use the GPUs of {', '.join(unlisted_on)}, so any learners there use the "
        f"CPUs. Ask for GPUs with --gpus or, if Slurm does not manage them, export {gpus.CUDA} or "
        f"{gpus.HIP} in a --setup line. Intel GPUs are not supported."
    )


def simulation_gpus(settings: SlurmSettings, config: Config, *, per_node: int, nodes: int) -> int:
    """Return how many GPUs the simulation has on each of its nodes. They are the first ones.

    On a shared node these are the GPUs that the actors do not need. An ensemble gets none unless
    each of its members can have one.
    """
    source, count = config.source, per_node
    if not settings.simulation_nodes:
        if not simulation_can_use_gpus(settings, config):
            return 0
        each = _gpus_per_actor(config)
        needed = sum(each.get(kind, 0) * math.ceil(n / nodes) for kind, n in config.nodes.items())
        count = max(0, per_node - math.ceil(needed))
    if source.ensemble is not None:
        count -= count % members_per_node(source.ensemble, settings.simulation_nodes or nodes)
    return count


def members_per_node(ensemble: EnsembleConfig, nodes: int) -> int:
    """Return the most members that run on one of so many nodes."""
    return math.ceil(min(ensemble.concurrency, ensemble.size) / nodes)


def idle_gpus_warning(settings: SlurmSettings, config: Config) -> str:
    """Return a warning if a job would leave GPUs of its training nodes unused, or ""."""
    nodes = settings.nodes - settings.simulation_nodes
    per_node = _requested_per_node(settings)
    each = _gpus_per_actor(config)
    used = math.ceil(sum(each.get(kind, 0) * count for kind, count in config.nodes.items()))
    if used >= per_node * nodes:
        return ""
    shared = not settings.simulation_nodes and simulation_can_use_gpus(settings, config)
    unless = "Unless the simulation needs the others, set" if shared else "Set"
    stages = config.learners.stages.count if config.learners.stages else 1
    return (
        f"The job's training nodes have {per_node * nodes} GPUs, but the learners use {used}. "
        f"{unless} learners.count={per_node * nodes // stages}, or ask for fewer GPUs."
    )


def _requested_per_node(settings: SlurmSettings) -> int:
    """Return the GPUs per node that `--gpus` or an sbatch option asks for, or 0."""
    if settings.gpus:
        return count_gpus(f"gpu:{settings.gpus}")
    tasks = slurm_options.number(settings.option, "--ntasks-per-node") or 1
    return slurm_options.gpus_per_node(settings.option, nodes=settings.nodes, tasks=tasks) or 0


def simulation_can_use_gpus(settings: SlurmSettings, config: Config) -> bool:
    """Return whether the job runs a simulation of the user's."""
    source = config.source
    own = source.producer is not None and not source.producer["use"].startswith(BUILT_IN)
    return bool(own or settings.simulation or (source.ensemble and source.ensemble.command))


def _gpus_per_actor(config: Config) -> dict[Any, float]:
    return {"learner": float(config.learners.model.get("device") != "cpu"), **config.cluster.gpus}
