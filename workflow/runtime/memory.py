"""The memory that a run may use on this node, and the size of its object store."""

from __future__ import annotations

import math
import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil

from workflow.system.limits import largest_store_bytes
from workflow.system.process.control_groups import memory_limits

if TYPE_CHECKING:
    from workflow.config.loader import Config

MIB = 2**20
REPLAY_SHARE = 0.4  # of a node's memory, for stored frames unless replay.memory_mb is set
SIMULATION_SHARE = 0.05  # of a simulation node's memory, for frames on their way to replay


def node_bytes() -> int:
    """Return the memory of this machine, or the lower limit of its container or Slurm job."""
    limits = [psutil.virtual_memory().total, *memory_limits()]
    with suppress(KeyError, ValueError):
        limits.append(int(os.environ["SLURM_MEM_PER_NODE"]) * MIB)
    with suppress(KeyError, ValueError):
        cpus = int(os.environ["SLURM_CPUS_ON_NODE"])
        limits.append(int(os.environ["SLURM_MEM_PER_CPU"]) * cpus * MIB)
    return min(limit for limit in limits if limit > 0)  # Slurm's 0 means all


def replay_budget_mb(config: Config) -> int:
    """Return the configured MiB for the samples of all replay shards, or 0 if there is no limit."""
    return math.ceil((config.replay.memory_mb or 0) * config.parts)


def store_mb(least_mb: int, budget_mb: int, *, has_replay: bool = True) -> int:
    """Return the size in MiB of an object store on this node that also holds frames.

    Args:
        least_mb: The size without frames, `cluster.object_store_mb`.
        budget_mb: The result of `replay_budget_mb`. With 0, a share of the node is used.
        has_replay: False for a node of the simulation, which only passes frames on.
    """
    node = node_bytes()
    limits = [budget_mb * MIB or REPLAY_SHARE * node]
    if not has_replay:
        limits.append(SIMULATION_SHARE * node)
    limits.append(0.8 * min(node, psutil.virtual_memory().available))
    limits.append(0.5 * largest_store_bytes())  # the rest is for the model
    with suppress(OSError):
        limits.append(0.9 * shutil.disk_usage("/dev/shm").free)
    return max(least_mb, int(min(limits) / MIB))
