"""The srun commands of a job: for Ray, for the ranks of a simulation, and for members.

A user's option replaces what Billow would derive, and the other options follow from it. The
exception is where Slurm cannot divide a node: among members, and if it does not manage the GPUs.
`slots` then hands out what the options ask for.
"""

from __future__ import annotations

import logging
import math
import os
import shlex
from collections.abc import Sequence

from workflow.commands.jobs import gpu_shares, slots, slurm_options
from workflow.commands.jobs.settings import SlurmSettings
from workflow.commands.jobs.slurm_commands import cores_per_node, cpus_per_node
from workflow.commands.jobs.slurm_options import chooses_gpus, merge, name_of
from workflow.config.ensemble import EnsembleConfig
from workflow.config.loader import Config

log = logging.getLogger(__name__)


class Steps:
    """Makes the commands for the nodes of this job.

    Attributes:
        gpus: The job's GPUs.
        simulation_gpus: How many of a node's GPUs are kept from the learners, if it simulates.
    """

    def __init__(self, settings: SlurmSettings, config: Config, nodes: Sequence[str]) -> None:
        self._settings, self._config, self._nodes = settings, config, nodes
        self._own = merge(slurm_options.from_variables(os.environ), settings.simulation_option)
        self.gpus = gpu_shares.job_gpus(nodes)
        self.simulation_gpus = gpu_shares.simulation_gpus(
            settings, config, per_node=self.gpus.per_node, nodes=len(nodes)
        )

    def ray(self) -> list[str]:
        """Return the prefix that runs a task on each node, with all of its CPUs and GPUs."""
        step = ["srun", *_place(self._nodes, len(self._nodes)), *self._all_gpus(), "--whole"]
        step += ["--cpu-bind=none", "--mpi=none", "--input=all", "--job-name=ray"]
        return [*step, "--no-kill", "--kill-on-bad-exit=0", "--wait=0"]

    def ranks(self, nodes: Sequence[str], tasks: int) -> list[str]:
        """Return the prefix that runs a simulation with so many ranks."""
        own = self._own
        evenly = math.ceil(tasks / len(nodes))
        ranks = min(tasks, slurm_options.number(own, "--ntasks-per-node") or evenly)
        derived = [*_place(nodes, tasks), self._cpus_per_task(ranks), "--kill-on-bad-exit=1"]
        if not self.gpus.per_node:
            return ["srun", *merge(derived, own), "--"]

        asked = slurm_options.gpus_per_node(own, nodes=len(nodes), tasks=ranks)
        if self.gpus.from_slurm and any(map(chooses_gpus, own)):
            if asked is None:
                derived += self._all_gpus()
            elif "--ntasks-per-gpu" in slurm_options.values(own):
                derived.append(f"--gres=gpu:{asked}")  # or srun starts ranks for all of the job's
            if asked != 0:
                self.warn_of_shared_gpus()
            return ["srun", *merge(derived, own), "--"]

        count = self.gpus_of_simulation(asked)
        log.info("The simulation gets %d of the %d GPUs of a node.", count, self.gpus.per_node)
        own = [option for option in own if not chooses_gpus(option)]
        share = slots.entering("rank", ranks, count, container=self._settings.container_words)
        return ["srun", *merge([*derived, *self._all_gpus()], own), "--", *share]

    def members(self, nodes: Sequence[str], ensemble: EnsembleConfig) -> list[str]:
        """Return the launcher that gives each member an equal share of a node."""
        members = gpu_shares.members_per_node(ensemble, len(nodes))
        ranks = self._settings.member_tasks
        derived = [f"--ntasks={ranks}", self._cpus_per_task(members * ranks), *self._all_gpus()]
        derived += ["--whole", "--cpu-bind=none"]
        if threads := slurm_options.threads_per_core(self._own):
            derived.append(f"--threads-per-core={threads}")

        placing = [o for o in self._own if name_of(o) in slurm_options.PLACEMENT or chooses_gpus(o)]
        if placing:
            log.info("Billow divides the nodes among the members, for %s.", " ".join(placing))
        options = merge(derived, [option for option in self._own if option not in placing])

        count = slots.UNCHANGED
        if self.gpus.per_node:
            asked = slurm_options.gpus_per_node(self._own, tasks=ranks)
            count = self.gpus_of_simulation(None if asked is None else asked * members)
            advice = " For GPUs, lower source.ensemble.concurrency or use --simulation-nodes."
            each = max(1, count // members) if count else 0
            log.info("Each member gets %d GPUs.%s", each, "" if count else advice)
        place = [",".join(nodes), str(members), str(count)]
        return [*slots.COMMAND, "launch", *place, shlex.join(options)]

    def gpus_of_simulation(self, asked: int | None = None) -> int:
        """Return how many GPUs of a node the simulation uses, and warn if learners do too."""
        count = self.simulation_gpus if asked is None else asked
        if asked is None and not count and self._expects_gpus():
            count = self.gpus.per_node
        if count > self.simulation_gpus:
            self.warn_of_shared_gpus()
        return count

    def warn_of_shared_gpus(self) -> None:
        """Warn that Billow does not keep the simulation from the learners' GPUs."""
        if self.gpus.per_node and not self._settings.simulation_nodes:
            log.warning(
                "Warning: the simulation may use the same GPUs as the learners. Use "
                "--simulation-nodes to keep the two apart."
            )

    def _expects_gpus(self) -> bool:
        """Return whether the simulation would have GPUs in a job script of its own."""
        if self.gpus.from_slurm:
            return any(map(chooses_gpus, self._own))
        return gpu_shares.simulation_can_use_gpus(self._settings, self._config)

    def _all_gpus(self) -> list[str]:
        """Return the option for the job's GPUs, which a step does not always inherit."""
        return [f"--gpus-per-node={self.gpus.per_node}"] if self.gpus.from_slurm else []

    def _cpus_per_task(self, tasks: int) -> str:
        """Return the option that divides a node among so many of the simulation's tasks."""
        cpus = cpus_per_node()
        if threads := slurm_options.threads_per_core(self._own):
            cores = cores_per_node(slurm_options.threads_per_core(self._settings.option))
            cpus = min(cpus, threads * (cores or cpus))
        return f"--cpus-per-task={max(1, cpus // tasks)}"


def _place(nodes: Sequence[str], tasks: int) -> list[str]:
    return [
        "--overlap",
        f"--nodelist={','.join(nodes)}",
        f"--nodes={len(nodes)}",
        f"--ntasks={tasks}",
    ]
