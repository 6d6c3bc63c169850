"""Divide the GPUs of a Slurm job's nodes between training and the simulation."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence
from typing import Any

from workflow.config.ensemble import EnsembleConfig
from workflow.config.loader import Config
from workflow.jobs.settings import SlurmSettings
from workflow.jobs.slurm_commands import command
from workflow.utils import gpus

SRUN_OPTIONS = ("--gpu", "--gres", "--ntasks-per-gpu", "--tres-")  # prefixes of those about GPUs
BUILT_IN = "producers."  # these compute on the CPU


def gpus_per_node(nodes: Sequence[str]) -> int:
    """Return the number of GPUs that this job has on each of its nodes."""
    here = len(gpus.listed() or ())
    if not here or len(nodes) == 1 or "SLURM_GPUS_PER_NODE" in os.environ:
        return here
    query = ("--noheader", "--all", "--Node", f"--nodes={','.join(nodes)}", "--format=%G")
    return min([here, *map(count_gpus, command("sinfo", *query).splitlines())])


def count_gpus(gres: str) -> int:
    """Count the GPUs in a list of generic resources, such as `gpu:a100:4(S:0-1),nvme:1`."""
    entries = (entry.split(":") for entry in re.sub(r"\(.*?\)", "", gres).strip().split(","))
    return sum(int(entry[-1]) for entry in entries if entry[0] == "gpu" and entry[-1].isdecimal())


def simulation_gpus(settings: SlurmSettings, config: Config, *, per_node: int, nodes: int) -> int:
    """Return how many GPUs the simulation has on each of its nodes. They are the first ones.

    On a shared node these are the GPUs that the actors do not need. An ensemble gets none unless
    each of its members can have one.
    """
    source, count = config.source, per_node
    if not settings.simulation_nodes:
        if not _simulation_can_use_gpus(settings, config):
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


def chosen_by_user(settings: SlurmSettings) -> bool:
    """Return whether `--simulation-option` says which GPUs the simulation gets."""
    return any(option.startswith(SRUN_OPTIONS) for option in settings.simulation_option)


def idle_gpus_warning(settings: SlurmSettings, config: Config) -> str:
    """Return a warning if a job would leave GPUs of its training nodes unused, or ""."""
    nodes = settings.nodes - settings.simulation_nodes
    per_node = _requested_per_node(settings)
    each = _gpus_per_actor(config)
    used = math.ceil(sum(each.get(kind, 0) * count for kind, count in config.nodes.items()))
    if used >= per_node * nodes:
        return ""
    shared = not settings.simulation_nodes and _simulation_can_use_gpus(settings, config)
    unless = "Unless the simulation needs the others, set" if shared else "Set"
    stages = config.learners.stages.count if config.learners.stages else 1
    return (
        f"The job's training nodes have {per_node * nodes} GPUs, but the learners use {used}. "
        f"{unless} learners.count={per_node * nodes // stages}, or ask for fewer GPUs."
    )


def _requested_per_node(settings: SlurmSettings) -> int:
    """Return the GPUs per node that `--gpus` or an sbatch option asks for, or 0."""
    options = dict(option.partition("=")[::2] for option in settings.option)
    named = settings.gpus or options.get("--gpus-per-node")
    if named:
        return count_gpus(f"gpu:{named}")
    in_total = count_gpus(f"gpu:{options.get('--gpus')}")
    return count_gpus(options.get("--gres", "")) or in_total // settings.nodes


def _simulation_can_use_gpus(settings: SlurmSettings, config: Config) -> bool:
    source = config.source
    own = source.producer is not None and not source.producer["use"].startswith(BUILT_IN)
    return bool(own or settings.simulation or (source.ensemble and source.ensemble.command))


def _gpus_per_actor(config: Config) -> dict[Any, float]:
    return {"learner": float(config.learners.model.get("device") != "cpu"), **config.cluster.gpus}
