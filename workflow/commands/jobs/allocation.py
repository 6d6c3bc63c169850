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

from workflow.commands.jobs import gpu_shares, slots
from workflow.commands.jobs.settings import SlurmSettings
from workflow.commands.jobs.slurm_commands import allocated_nodes
from workflow.commands.jobs.slurm_options import LAYOUT
from workflow.commands.jobs.steps import Steps
from workflow.config.loader import Config
from workflow.driver.source.job_context import SIMULATION_LOG
from workflow.errors import ClusterLost
from workflow.runtime.memory import replay_budget_mb
from workflow.system import gpus
from workflow.system.network import local_addresses
from workflow.system.process.host import on_host
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, is_alive, new_ray_credentials

log = logging.getLogger(__name__)

START_S = 600.0  # imports from a busy parallel file system can take minutes
STOP_S = 10.0  # srun never ends by itself if one of its nodes has failed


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
        self._steps = Steps(settings, config, self.nodes)
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith(LAYOUT)} | {
            **new_ray_credentials(),
            **self._steps.gpus.variables,
            "BILLOW_TOKEN": secrets.token_hex(32),
            slots.CONTAINER: settings.container or "",
            "SLURM_EXPORT_ENV": "ALL",
            "PYTHONUNBUFFERED": "1",
        }
        self.address, self.signalled, self.head_failed = "", False, False
        self._hosts: subprocess.Popen[bytes] | None = None  # the further ones of a producer
        self._ray: subprocess.Popen[bytes] | None = None  # srun
        self._pids: dict[str, int] = {}  # of the nodes that are ready
        self._errors: list[str] = []
        self._unlisted_gpus_on: list[str] = []

    def start_ray(self, stopping: Callable[[], bool]) -> None:
        """Start Ray on every node and wait for all. Raise ClusterLost if one does not join."""
        role = self._settings.writer_role
        words = [*PYTHON, "-m", "workflow.runtime.ray_node", f"--peer={self.nodes[-1]}"]
        words += [f"--object-store-mb={self._config.cluster.object_store_mb}"]
        words += [f"--replay-mb={replay_budget_mb(self._config)}"]
        words += [f"--roles={json.dumps(dict.fromkeys(self._writers, role))}"]
        words += [f"--simulation-gpus={self._steps.simulation_gpus}"]
        if self._settings.interface:
            words.append(f"--interface={self._settings.interface}")
        words.append(f"--first={self.nodes[0]}")
        # Also on one node, as only a step gets the credentials for Slingshot, and early signals.
        words = on_host([*self._steps.ray(), *self._settings.container_words, *words])
        ray = self._ray = spawn(
            words,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            environment=self.environment,
            bufsize=0,
        )
        listener = threading.Thread(target=self._listen, args=(ray.stdout,), daemon=True)
        listener.start()
        self._await(self.nodes[:1], lambda: stopping() or not listener.is_alive())
        assert ray.stdin is not None
        with suppress(BrokenPipeError):
            ray.stdin.write(f"{self.address}\n".encode())
        self._await(self.nodes, lambda: stopping() or not listener.is_alive())
        warning = gpu_shares.cpu_training_warning(
            self._config, sorted(self._unlisted_gpus_on), has_gpus=self._steps.gpus.per_node > 0
        )
        if warning:
            log.warning("Warning: %s", warning)

    def driver_environment(self) -> dict[str, str]:
        """Return the driver's variables. A producer, its subprocess, gets only its own GPUs."""
        per_node, source = self._steps.gpus.per_node, self._config.source
        if not per_node or source.producer is None or source.ensemble is not None:
            return self.environment
        count = self._steps.gpus_of_simulation()
        log.info("The producer gets %d of the %d GPUs of its node.", count, per_node)
        own = (gpus.listed(self.environment) or [])[:count]
        return self.environment | gpus.only(own, self.environment)

    def start_command(self) -> subprocess.Popen[bytes]:
        """Start `--simulation`, after `prepare_source`. `close` does not stop it."""
        interface = local_addresses()[self._host]
        words = shlex.split(self._settings.simulation or "")
        words = [word.replace("{interface}", interface) for word in words]
        return self._simulate(self._writers, self._settings.tasks, words)

    def prepare_source(self) -> list[str]:
        """Start the hosts of the run's own producer, if any; return overrides for the driver."""
        settings, source, writers = self._settings, self._config.source, self._writers
        if settings.simulation:
            interface = local_addresses()[self._host]
            self.environment.setdefault("ADIOS2_INTERFACE", interface)
            self.environment.setdefault("BILLOW_INTERFACE", interface)
        elif source.ensemble is not None and writers:
            if source.ensemble.launcher:
                self._steps.warn_of_shared_gpus()
                launcher = on_host(source.ensemble.launcher)
            else:
                launcher = self._steps.members(writers, source.ensemble)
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

    def _simulate(
        self, nodes: Sequence[str], tasks: int, words: Sequence[str]
    ) -> subprocess.Popen[bytes]:
        step = [*self._steps.ranks(nodes, tasks), *words]
        log.info("Starting the simulation (output: %s): %s", SIMULATION_LOG, shlex.join(step))
        return spawn(on_host(step), environment=self.environment, log=self._folder / SIMULATION_LOG)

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
                if report.get("unlisted_gpus"):
                    self._unlisted_gpus_on.append(report["node"])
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
