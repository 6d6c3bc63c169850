"""Run Slurm's commands. Every simulation rank imports this module, so it must load quickly."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence

from workflow.errors import ConfigError
from workflow.system.process.host import SCRIPT, on_host

FILTERS = ("SQUEUE_", "SINFO_")  # prefixes of the variables with a user's defaults for queries


def command(*words: str, unset: frozenset[str] = frozenset(), retries: int = 3) -> str:
    """Run a Slurm command and return its output. Raise ConfigError with its reason if it fails."""
    environment = {
        k: v for k, v in os.environ.items() if k not in unset and not k.startswith(FILTERS)
    }
    try:
        done = subprocess.run(
            on_host(words),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=environment,
        )
    except OSError as e:
        raise ConfigError(
            f"Cannot run {words[0]}: {e.strerror}. Use a Slurm login node, and start any container "
            f"through a copy of {SCRIPT}."
        ) from e
    if done.returncode and retries and "timed out" in done.stderr and words[0] != "sbatch":
        return command(*words, unset=unset, retries=retries - 1)  # the controller is busy
    if done.returncode:
        raise ConfigError(done.stderr.strip() or f"{words[0]} exited with code {done.returncode}.")
    return done.stdout.strip()


def allocated_nodes() -> list[str]:
    """Return the job's nodes that have not failed, this one first."""
    job, here = os.environ["SLURM_JOB_ID"], os.environ["SLURMD_NODENAME"]
    listed = command("squeue", "--noheader", f"--jobs={job}", "--format=%N")
    names = command("scontrol", "show", "hostnames", listed or here).split()
    return [here, *(name for name in names if name != here)]


def cpus_per_node() -> int:
    """Return the number of CPUs that a step can have on every node of this job.

    SLURM_CPUS_ON_NODE alone is not enough. ParaStation's psslurm sets it to all hardware threads of
    the node, even if the job has only one per core.
    """
    lists = (os.environ.get(name, "") for name in ("SLURM_JOB_CPUS_PER_NODE", "SLURM_CPUS_ON_NODE"))
    counts = [entry.partition("(")[0] for text in lists for entry in text.split(",")]  # 72(x2),36
    return min((int(count) for count in counts if count), default=1)


def cores_per_node(job_threads: int | None) -> int:
    """Return the number of physical cores that this job has on every node, or 0 if unknown.

    Args:
        job_threads: Those of a core that count as CPUs of the job, if it has asked for a number.
    """
    threads = node_field([os.environ["SLURMD_NODENAME"]], "%Z")
    if not threads or not threads[0].isdecimal():
        return 0
    if ids := granted("CPU_IDs"):
        return min(map(_count_ids, ids)) // int(threads[0])
    return cpus_per_node() // (job_threads or int(threads[0]))


def granted(resource: str) -> list[str]:
    """Return this job's "CPU_IDs" or "GRES", for each group of nodes that have the same."""
    details = command("scontrol", "--details", "show", "job", os.environ["SLURM_JOB_ID"])
    return re.findall(rf"^ +Nodes=.* {resource}=(\S*)", details, re.M)


def node_field(nodes: Sequence[str], field: str) -> list[str]:
    """Return a field of sinfo for these nodes, once for each of their partitions."""
    query = ("--noheader", "--all", "--Node", f"--nodes={','.join(nodes)}", f"--format={field}")
    try:
        return command("sinfo", *query).split()
    except ConfigError:  # a site can keep its nodes private
        return []


def _count_ids(ranges: str) -> int:
    """Count the numbers in a list such as `0-3,8`."""
    bounds = re.findall(r"(\d+)(?:-(\d+))?", ranges)
    return sum(int(last or first) - int(first) + 1 for first, last in bounds)
