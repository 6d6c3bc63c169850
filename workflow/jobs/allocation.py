"""Start Ray and the simulation on the nodes of a Slurm allocation.

The first nodes run the simulation. The very first also runs Ray's head and the driver, whose
subprocess a built-in producer is.
"""

from __future__ import annotations

import json
import logging
import math
import os
import secrets
import shlex
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from workflow.config.loader import Config
from workflow.errors import ClusterLost
from workflow.jobs import slurm
from workflow.jobs.settings import SlurmSettings
from workflow.runtime.memory import replay_budget_mb
from workflow.runtime.placement import SHARED, SIMULATION
from workflow.utils.network import local_addresses
from workflow.utils.processes import PYTHON, new_ray_credentials

log = logging.getLogger(__name__)

START_S = 600.0  # imports from a busy parallel file system can take minutes
STOP_S = 10.0  # srun never ends by itself if one of its nodes has failed
SIMULATION_LOG = "job/simulation.log"
# srun would apply the batch script's task layout and CPU mask to every step.
LAYOUT = ("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_CPU_BIND", "SLURM_TRES_PER_TASK", "SLURM_CPUS_PER")


def allocated_nodes() -> list[str]:
    """Return the job's nodes that have not failed, this one first."""
    job, here = os.environ["SLURM_JOB_ID"], os.environ["SLURMD_NODENAME"]
    listed = slurm.command("squeue", "--noheader", f"--jobs={job}", "--format=%N")
    names = slurm.command("scontrol", "show", "hostnames", listed or here).split()
    return [here, *(name for name in names if name != here)]


class Allocation:
    """One start of a job's processes.

    Attributes:
        environment: Variables for processes that use this Ray, including its token.
        signalled: A node has received a stop signal, as it does ahead of preemption.
    """

    def __init__(self, settings: SlurmSettings, config: Config, folder: Path) -> None:
        self._settings, self._config, self._folder = settings, config, folder
        self.nodes = allocated_nodes()
        self._writers = self.nodes[: settings.writer_nodes(config)]
        self._cpus = int(os.environ.get("SLURM_CPUS_ON_NODE", 1))
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith(LAYOUT)} | {
            **new_ray_credentials(),
            "BILLOW_TOKEN": secrets.token_hex(32),
            "SLURM_EXPORT_ENV": "ALL",
            "PYTHONUNBUFFERED": "1",
        }
        self.address, self.signalled = "", False
        self.simulation: subprocess.Popen[bytes] | None = None
        self._ray: list[subprocess.Popen[bytes]] = []  # the head, then srun for the other nodes
        self._ready: set[str] = set()
        self._errors: list[str] = []

    def start_ray(self, stopping: Callable[[], bool]) -> None:
        """Start Ray on every node and wait for all. Raise ClusterLost if one does not join."""
        role = SIMULATION if self._settings.simulation_nodes else SHARED
        node = [*PYTHON, "-m", "workflow.runtime.ray_node"]
        node += [f"--object-store-mb={self._config.cluster.object_store_mb}"]
        node += [f"--replay-mb={replay_budget_mb(self._config)}"]
        node += [f"--roles={json.dumps(dict.fromkeys(self._writers, role))}"]
        if self._settings.interface:
            node.append(f"--interface={self._settings.interface}")
        self._start_nodes([*node, f"--peer={self.nodes[-1]}"], self.nodes[:1], stopping)
        if others := self.nodes[1:]:
            step = [*_srun(others, len(others)), "--whole", "--cpu-bind=none", "--mpi=none"]
            step += ["--job-name=ray", "--no-kill", "--kill-on-bad-exit=0", "--wait=0"]
            joining = [*node, f"--head={self.address}", f"--peer={self._host}"]
            self._start_nodes([*step, *joining], others, stopping)

    def start_simulation(self) -> list[str]:
        """Start the parts of the simulation that need srun; return overrides for the driver."""
        settings, source, writers = self._settings, self._config.source, self._writers
        if settings.simulation:
            interface = local_addresses()[self._host]
            self.environment.setdefault("ADIOS2_INTERFACE", interface)
            self.environment.setdefault("BILLOW_INTERFACE", interface)
            words = [w.replace("{interface}", interface) for w in shlex.split(settings.simulation)]
            self._simulate(writers, settings.tasks, words)
        elif source.ensemble is not None:
            launcher = source.ensemble.launcher or self._launcher(source.ensemble.concurrency)
            return [f"source.ensemble.launcher={json.dumps(launcher)}"]
        elif source.producer is not None and len(writers) > 1:
            with socket.create_server((self._host, 0)) as free:
                listen = f"{self._host}:{free.getsockname()[1]}"
            join = [*PYTHON, "-m", "billow", "join", listen, f"--wait={START_S}"]
            self._simulate(writers[1:], len(writers) - 1, join)
            return [f"source.producer.listen={json.dumps(listen)}"]
        return []

    def head_lost(self) -> bool:
        """Return whether Ray's head has ended."""
        return self._ray[0].poll() is not None

    def live_steps(self) -> int:
        """Count the head and the step of the other nodes, as far as they still run."""
        return sum(process.poll() is None for process in self._ray)

    def close(self) -> None:
        """Stop the simulation and Ray."""
        if self.simulation is not None:
            self.simulation.terminate()
        for process in self._ray:
            assert process.stdin is not None
            process.stdin.close()
        for process in filter(None, [*self._ray, self.simulation]):
            for wait_s, escalate in ((STOP_S, process.terminate), (STOP_S / 5, process.kill)):
                with suppress(subprocess.TimeoutExpired):
                    process.wait(wait_s)
                escalate()

    @property
    def _host(self) -> str:
        return self.address.rpartition(":")[0]

    def _launcher(self, concurrency: int) -> list[str]:
        """Return the srun command that gives each ensemble member an equal share of the CPUs."""
        cpus = self._cpus // math.ceil(concurrency / len(self._writers))
        step = ["srun", "--nodes=1", "--ntasks=1", "--mem=0", f"--cpus-per-task={cpus or 1}"]
        step.append("--exact" if cpus else "--overlap")  # a member must never wait for another
        if others := self.nodes[len(self._writers) :]:
            step.append(f"--exclude={','.join(others)}")
        return [*step, *self._settings.simulation_option]

    def _simulate(self, nodes: Sequence[str], tasks: int, words: Sequence[str]) -> None:
        cpus = max(1, self._cpus // math.ceil(tasks / len(nodes)))
        step = [*_srun(nodes, tasks), f"--cpus-per-task={cpus}", "--kill-on-bad-exit=1"]
        step += [*self._settings.simulation_option, "--", *words]
        log.info("Starting the simulation (output: %s): %s", SIMULATION_LOG, shlex.join(step))
        with (self._folder / SIMULATION_LOG).open("ab") as output:
            self.simulation = subprocess.Popen(
                step, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=self.environment
            )

    def _start_nodes(
        self, words: Sequence[str], names: Sequence[str], stopping: Callable[[], bool]
    ) -> None:
        process = subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self.environment
        )
        self._ray.append(process)
        listener = threading.Thread(target=self._listen, args=(process.stdout,), daemon=True)
        listener.start()
        until = time.monotonic() + START_S
        while missing := sorted(set(names) - self._ready):
            if self._errors or not listener.is_alive() or stopping() or time.monotonic() > until:
                raise ClusterLost(
                    " ".join([f"Ray did not start on {', '.join(missing)}.", *self._errors])
                )
            time.sleep(0.05)

    def _listen(self, lines: IO[bytes]) -> None:
        """Handle the reports of `workflow.runtime.ray_node`."""
        for line in lines:
            try:
                report = json.loads(line[line.index(b'{"node"') :])
            except ValueError:
                log.info("Ray: %s", line.decode(errors="replace").rstrip())
                continue
            if report["event"] == "ready":
                self.address = report["address"]
                self._ready.add(report["node"])
            elif report["event"] == "signal":
                self.signalled = True
            else:
                self._errors.append(report["why"])


def _srun(nodes: Sequence[str], tasks: int) -> list[str]:
    place = [f"--nodelist={','.join(nodes)}", f"--nodes={len(nodes)}", f"--ntasks={tasks}"]
    return ["srun", "--overlap", *place]
