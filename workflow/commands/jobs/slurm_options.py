"""Read a user's options of sbatch and srun, and combine them with those that Billow derives.

An option has the form `--name` or `--name=value`. As in Slurm, the last of a name counts.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence

ALIASES = {"--tasks-per-node": "--ntasks-per-node"}
THREADS = ("--hint", "--threads-per-core", "--ntasks-per-core", "--extra-node-info")
# Slurm refuses each of these options beside any of its rivals, or ignores one of the two.
RIVALS: dict[str, Collection[str]] = {
    "--cpu-bind": ("--hint",),
    "--cpus-per-task": ("--cpus-per-gpu",),
    "--hint": ("--cpu-bind", *THREADS),
    "--mem": ("--mem-per-cpu", "--mem-per-gpu"),
    "--ntasks-per-node": ("--ntasks", "--ntasks-per-gpu"),
    "--overlap": ("--exclusive",),
}
# These choose the CPUs of a step. Slurm would give all members on a node the same ones.
PLACEMENT = ("--exact", "--exclusive", "--cpu-bind", "--cpus-per-gpu", "--hint")
# Prefixes of the variables with which srun would give every step the batch script's layout.
LAYOUT = (
    "SLURM_NTASKS",
    "SLURM_NPROCS",
    "SLURM_CPU_BIND",
    "SLURM_CPUS_PER",
    "SLURM_EXACT",
    "SLURM_EXCLUSIVE",
    "SLURM_HINT",
    "SLURM_GPUS",
    "SLURM_GPU_BIND",
    "SLURM_MEM_PER_GPU",
    "SLURM_TRES_BIND",
    "SLURM_TRES_PER_TASK",
    "SRUN_CPUS_PER_TASK",
)


def name_of(option: str) -> str:
    """Return the standard name of an option."""
    name = option.partition("=")[0]
    return ALIASES.get(name, name)


def values(options: Iterable[str]) -> dict[str, str]:
    """Return the values by name. That of a switch is empty."""
    return {name_of(option): option.partition("=")[2] for option in options}


def number(options: Iterable[str], name: str) -> int | None:
    """Return the count that an option gives, if any; ValueError if it gives something else."""
    value = values(options).get(name)
    if value is None:
        return None
    if not value.isdecimal() or int(value) < 1:
        raise ValueError(f"{name} must be a positive whole number (got '{value}')")
    return int(value)


def merge(derived: Iterable[str], own: Sequence[str]) -> list[str]:
    """Return the user's `own` options, after those of `derived` that they leave open."""
    given = set(values(own))
    if re.search(r"(map|mask)_", values(own).get("--cpu-bind", "")):
        given.add("--cpus-per-task")  # which would confine the step to other CPUs than those named
    kept = []
    for option in derived:
        name = name_of(option)
        if name not in given and given.isdisjoint(RIVALS.get(name, ())):
            kept.append(option)
    return [*kept, *own]


def from_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the options that a user has exported for the simulation."""
    options = []
    if threads := environment.get("SLURM_THREADS_PER_CORE"):
        options.append(f"--threads-per-core={threads}")
    binding = environment.get("SLURM_CPU_BIND", "")
    if binding and not binding.startswith("quiet"):  # as Slurm describes the script's own binding
        options.append(f"--cpu-bind={binding}")
    hint = environment.get("SLURM_HINT")
    return merge([f"--hint={hint}"] if hint else [], options)


def threads_per_core(options: Sequence[str]) -> int | None:
    """Return how many hardware threads of each core a step may use, or None for all."""
    if values(options).get("--hint") in ("nomultithread", "compute_bound", "memory_bound"):
        return 1
    return number(options, "--threads-per-core")


def gpus_per_node(options: Sequence[str], *, nodes: int = 1, tasks: int = 1) -> int | None:
    """Return the GPUs per node that options ask for, or None. `tasks` are those of one node."""
    given = values(options)
    if "--gpus-per-node" in given:
        return count_gpus(f"gpu:{given['--gpus-per-node']}")
    if given.get("--gres") == "none" or "gpu" in given.get("--gres", ""):
        return count_gpus(given["--gres"])
    if "--gpus" in given:
        return count_gpus(f"gpu:{given['--gpus']}") // nodes
    if "--gpus-per-task" in given:
        return count_gpus(f"gpu:{given['--gpus-per-task']}") * tasks
    if "gpu" in given.get("--tres-per-task", ""):
        return count_gpus(re.sub("gres[/:]", "", given["--tres-per-task"])) * tasks
    if sharing := number(options, "--ntasks-per-gpu"):
        return math.ceil(tasks / sharing)
    return None


def chooses_gpus(option: str) -> bool:
    """Return whether an option says how many GPUs a task gets, or which."""
    binds = name_of(option) in ("--gpu-bind", "--tres-bind", "--gpus-per-socket")
    return binds or gpus_per_node([option]) is not None


def count_gpus(gres: str) -> int:
    """Count the GPUs in a list of generic resources, such as `gpu:a100:4(S:0-1),nvme:1`."""
    count = 0
    for entry in re.sub(r"\(.*?\)", "", gres).strip().split(","):
        parts = re.split("[:=]", entry)
        if parts[0] == "gpu":
            count += int(parts[-1]) if parts[-1].isdecimal() else 1
    return count
