"""Start Ray and the simulation on the nodes of a Slurm allocation.

The first nodes run the simulation. The very first also runs Ray's head and the driver, whose
subprocess a built-in producer is. All of Ray's nodes are tasks of one job step, because networks
such as Slingshot connect only the processes of a step.

With a container, this process and all of Billow's run in it. Slurm's commands and those of the user
run on the hosts.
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

from workflow.config.ensemble import EnsembleConfig
from workflow.config.loader import Config
from workflow.driver.source.job_context import SIMULATION_LOG
from workflow.errors import ClusterLost
from workflow.jobs import gpu_shares, slots
from workflow.jobs.settings import SlurmSettings
from workflow.jobs.slurm_commands import allocated_nodes, cpus_per_node
from workflow.process.host import on_host
from workflow.runtime.memory import replay_budget_mb
from workflow.utils import gpus
from workflow.utils.network import local_addresses
from workflow.utils.processes import PYTHON, is_alive, new_ray_credentials

log = logging.getLogger(__name__)

START_S = 600.0  # imports from a busy parallel file system can take minutes
STOP_S = 10.0  # srun never ends by itself if one of its nodes has failed
# srun would apply the batch script's task layout, CPU mask and GPUs to every step.
LAYOUT = (
    "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_CPU_BIND", "SLURM_TRES_PER_TASK", "SLURM_CPUS_PER",
    "SLURM_GPUS", "SLURM_GPU_BIND", "SLURM_MEM_PER_GPU",
)  # fmt: skip


class Allocation:
    """One start of a job's processes.

    Attributes:
        environment: Variables for processes that use this Ray, including its token.
        signalled: A node has received a stop signal, as it does ahead of preemption.
        head_failed: One of Ray's processes on the first node has ended.
    """

    def __init__(self, settings: SlurmSettings, config: Config, folder: Path) -> None:
        self._settings, self._config, self._folder = settings, config, folder
        self.nodes = allocated_nodes()
        self._writers = self.nodes[: settings.writer_nodes(config)]
        self._cpus = cpus_per_node()
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith(LAYOUT)} | {
            **new_ray_credentials(),
            "BILLOW_TOKEN": secrets.token_hex(32),
            slots.CONTAINER: settings.container or "",
            "SLURM_EXPORT_ENV": "ALL",
            "PYTHONUNBUFFERED": "1",
        }
        self._gpus = gpu_shares.gpus_per_node(self.nodes)
        self._simulation_gpus = gpu_shares.simulation_gpus(
            settings, config, per_node=self._gpus, nodes=len(self.nodes)
        )
        self.address, self.signalled, self.head_failed = "", False, False
        self._hosts: subprocess.Popen[bytes] | None = None  # the further ones of a producer
        self._ray: subprocess.Popen[bytes] | None = None  # srun
        self._pids: dict[str, int] = {}  # of the nodes that are ready
        self._errors: list[str] = []

    def start_ray(self, stopping: Callable[[], bool]) -> None:
        """Start Ray on every node and wait for all. Raise ClusterLost if one does not join."""
        role = self._settings.writer_role
        words = [*PYTHON, "-m", "workflow.runtime.ray_node", f"--peer={self.nodes[-1]}"]
        words += [f"--object-store-mb={self._config.cluster.object_store_mb}"]
        words += [f"--replay-mb={replay_budget_mb(self._config)}"]
        words += [f"--roles={json.dumps(dict.fromkeys(self._writers, role))}"]
        words += [f"--simulation-gpus={self._simulation_gpus}"]
        if self._settings.interface:
            words.append(f"--interface={self._settings.interface}")
        # Also on one node, as only a step gets the credentials for Slingshot, and early signals.
        step = [*_srun(self.nodes, len(self.nodes)), *self._request(), "--whole"]
        step += ["--cpu-bind=none", "--mpi=none", "--input=all", "--job-name=ray"]
        step += ["--no-kill", "--kill-on-bad-exit=0", "--wait=0"]
        words.append(f"--first={self.nodes[0]}")
        words = on_host([*step, *self._settings.container_words, *words])
        ray = self._ray = subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self.environment, bufsize=0
        )
        listener = threading.Thread(target=self._listen, args=(ray.stdout,), daemon=True)
        listener.start()
        self._await(self.nodes[:1], lambda: stopping() or not listener.is_alive())
        assert ray.stdin is not None
        with suppress(BrokenPipeError):
            ray.stdin.write(f"{self.address}\n".encode())
        self._await(self.nodes, lambda: stopping() or not listener.is_alive())

    def driver_environment(self) -> dict[str, str]:
        """Return the driver's variables. A producer, its subprocess, gets only its own GPUs."""
        if not self._gpus or self._config.source.producer is None:
            return self.environment
        return self.environment | gpus.only((gpus.listed() or [])[: self._simulation_gpus])

    def start_command(self) -> subprocess.Popen[bytes]:
        """Start `--simulation`, after `prepare_source`. `close` does not stop it."""
        interface = local_addresses()[self._host]
        words = shlex.split(self._settings.simulation or "")
        words = [word.replace("{interface}", interface) for word in words]
        return self._simulate(self._writers, self._settings.tasks, words)

    def prepare_source(self) -> list[str]:
        """Start the hosts of the run's own producer, if any; return overrides for the driver."""
        settings, source, writers = self._settings, self._config.source, self._writers
        self._report_gpus()
        if settings.simulation:
            interface = local_addresses()[self._host]
            self.environment.setdefault("ADIOS2_INTERFACE", interface)
            self.environment.setdefault("BILLOW_INTERFACE", interface)
        elif source.ensemble is not None and writers:
            own = source.ensemble.launcher
            launcher = on_host(own) if own else self._launcher(source.ensemble)
            if source.producer is not None:
                launcher += settings.container_words
            return [f"source.ensemble.launcher={json.dumps(launcher)}"]
        elif source.producer is not None and len(writers) > 1:
            with socket.create_server((self._host, 0)) as free:
                listen = f"{self._host}:{free.getsockname()[1]}"
            join = [*PYTHON, "-m", "billow", "join", listen, f"--wait={START_S}"]
            self._hosts = self._simulate(
                writers[1:], len(writers) - 1, [*settings.container_words, *join]
            )
            return [f"source.producer.listen={json.dumps(listen)}"]
        return []

    def head_lost(self) -> bool:
        """Return whether Ray's head, which runs on this node, has ended."""
        ended = self._ray is None or self._ray.poll() is not None
        return ended or not is_alive(self._pids[self.nodes[0]], None)

    def close(self) -> None:
        """Stop Ray, and the hosts of the run's own producer."""
        if self._hosts is not None:
            self._hosts.terminate()
        if self._ray is not None and self._ray.stdin is not None:
            self._ray.stdin.close()
        for process in filter(None, [self._ray, self._hosts]):
            end_step(process)

    @property
    def _host(self) -> str:
        return self.address.rpartition(":")[0]

    def _request(self) -> list[str]:
        """Return the srun option for the job's GPUs, which a step does not always inherit."""
        return [f"--gpus-per-node={self._gpus}"] if self._gpus else []

    def _report_gpus(self) -> None:
        if not (self._gpus and self._writers):
            return
        ensemble, shared = self._config.source.ensemble, not self._settings.simulation_nodes
        if gpu_shares.chosen_by_user(self._settings) or (ensemble and ensemble.launcher):
            if shared:
                log.warning(
                    "Your srun options choose the simulation's GPUs, which may be those of the "
                    "learners. Use --simulation-nodes to keep the two apart."
                )
        elif ensemble is not None:
            members = gpu_shares.members_per_node(ensemble, len(self._writers))
            count = self._simulation_gpus // members
            advice = " For GPUs, lower source.ensemble.concurrency or use --simulation-nodes."
            log.info("Each member gets %d GPUs.%s", count, "" if count else advice)
        else:
            count = self._simulation_gpus
            log.info("The simulation gets %d of the %d GPUs of a node.", count, self._gpus)

    def _gpus_of_simulation(self) -> tuple[list[str], int]:
        """Return the srun option and the number of GPUs for `slots`."""
        if not self._gpus or gpu_shares.chosen_by_user(self._settings):
            return [], slots.UNCHANGED
        return self._request(), self._simulation_gpus

    def _launcher(self, ensemble: EnsembleConfig) -> list[str]:
        """Return the command that gives each member an equal share of a node."""
        members = gpu_shares.members_per_node(ensemble, len(self._writers))
        options, count = self._gpus_of_simulation()
        options += ["--whole", "--cpu-bind=none", f"--cpus-per-task={self._cpus // members or 1}"]
        place = [",".join(self._writers), str(members), str(count)]
        own = shlex.join([*options, *self._settings.simulation_option])
        return [*slots.COMMAND, "launch", *place, own]

    def _simulate(
        self, nodes: Sequence[str], tasks: int, words: Sequence[str]
    ) -> subprocess.Popen[bytes]:
        ranks, (options, count) = math.ceil(tasks / len(nodes)), self._gpus_of_simulation()
        step = [*_srun(nodes, tasks), f"--cpus-per-task={max(1, self._cpus // ranks)}", *options]
        step += ["--kill-on-bad-exit=1", *self._settings.simulation_option, "--"]
        if count != slots.UNCHANGED:
            step += slots.entering("rank", ranks, count, container=self._settings.container_words)
        step += words
        log.info("Starting the simulation (output: %s): %s", SIMULATION_LOG, shlex.join(step))
        with (self._folder / SIMULATION_LOG).open("ab") as output:
            return subprocess.Popen(
                on_host(step),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=self.environment,
            )

    def _await(self, names: Sequence[str], hopeless: Callable[[], bool]) -> None:
        until = time.monotonic() + START_S
        while missing := sorted(set(names) - self._pids.keys()):
            if self._errors or hopeless() or time.monotonic() > until:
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
                self._pids[report["node"]] = report["pid"]
            elif report["event"] == "signal":
                self.signalled = True
            elif report["event"] == "loss":
                log.error("%s", report["why"])
                self.head_failed |= report["node"] == self.nodes[0]
            else:
                self._errors.append(report["why"])


def end_step(process: subprocess.Popen[bytes]) -> None:
    """Wait for an srun that was asked to end, and force it if it does not."""
    for wait_s, escalate in ((STOP_S, process.terminate), (STOP_S / 5, process.kill)):
        with suppress(subprocess.TimeoutExpired):
            process.wait(wait_s)
        escalate()


def _srun(nodes: Sequence[str], tasks: int) -> list[str]:
    place = [f"--nodelist={','.join(nodes)}", f"--nodes={len(nodes)}", f"--ntasks={tasks}"]
    return ["srun", "--overlap", *place]
