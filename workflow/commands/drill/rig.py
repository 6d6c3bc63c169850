"""Run a config in a subprocess, on this machine or on hosts in namespaces, and observe it."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from workflow.commands.drill.inject import injected
from workflow.commands.drill.network import Network
from workflow.commands.drill.plan import Fault
from workflow.commands.drill.record import FOLDER
from workflow.config.loader import Config, dump_config
from workflow.errors import RunFailed
from workflow.monitor.diagnosis.store import Snapshot, TelemetryReader
from workflow.system.credentials import protect_credentials
from workflow.system.process.parent_death import Lifeline
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, python_environment

POLL_S, MEMORY_S, STOP_S = 0.1, 10.0, 300.0


def interfaces(config: Config) -> list[str]:
    """Return the interfaces of a drill's hosts. Ray uses the first."""
    return config.cluster.interfaces or ["eth0"]


class Rig(ExitStack):
    """A run under observation in an existing run folder. Closing it stops the run.

    Attributes:
        latest: The newest snapshot of the run.
        steps: (time, training step) of each snapshot.
        memory: (time, bytes) of the anonymous memory of all processes that the rig started.
        ports: (time, counters by switch port) at each snapshot.
    """

    def __init__(self, config: Config, folder: Path, *, hosts: int, seed: int) -> None:
        super().__init__()
        self.folder, self._reader = folder, TelemetryReader(folder)
        self.latest: Snapshot = {"step": 0, "actors": {}, "hosts": {}, "excluded": []}
        self.steps: list[tuple[float, int]] = []
        self.memory: list[tuple[float, int]] = []
        self.ports: list[tuple[float, Mapping[str, Any]]] = []
        self.network: Network | None = None
        self._earlier = set(psutil.Process().children(recursive=True))
        (folder / FOLDER).mkdir(exist_ok=True)
        protect_credentials(folder, config.model_dump(mode="json"))
        (folder / "config.yaml").write_text(dump_config(config))
        try:
            self._start(config, hosts, seed)
        except BaseException:
            self.close()
            raise

    def _start(self, config: Config, hosts: int, seed: int) -> None:
        command = [*PYTHON, "-m", "workflow.commands.drill.run_main", str(self.folder)]
        environment = python_environment()
        if hosts > 1:
            network = Network(hosts, interfaces(config), folder=self.folder / FOLDER, seed=seed)
            self.network = self.enter_context(network)
            head = network.start_ray(config.cluster.object_store_mb)
            command = [*network.enter(network.hosts[0]), *command, f"cluster.address={head}"]
            environment = network.environment()
        self._lifeline = Lifeline()
        self._driver = spawn(
            command,
            environment=environment,
            log=self.folder / FOLDER / "run.log",
            lifeline=self._lifeline,
            start_new_session=True,
        )
        self.callback(self._stop)

    def _stop(self) -> None:
        self._driver.send_signal(signal.SIGUSR1)
        try:
            with suppress(subprocess.TimeoutExpired):
                self._driver.wait(STOP_S)
        finally:
            self._driver.kill()
            self._driver.wait()

    def running(self) -> bool:
        return self._driver.poll() is None and not self.latest.get("last")

    def wait(self, seconds: float, until: Callable[[], object] = bool) -> bool:
        """Observe the run until a condition holds; return False if it or the time ends first."""
        deadline = time.monotonic() + seconds
        while True:
            self._observe()
            if not self.running() or time.monotonic() >= deadline:
                return False
            if until():
                return True
            time.sleep(POLL_S)

    def finished(self, actor: str) -> bool:
        """Return whether an actor has done all its work, and so would not be replaced."""
        return actor.startswith(("transform", "partner")) and not self.latest.get("streaming", True)

    def inject(self, fault: Fault) -> AbstractContextManager[None]:
        """Return a context with the fault in effect. Raises LookupError if its target is absent."""
        process = None
        if self.finished(fault.target):
            raise LookupError(f"{fault.target} has no work since the stream ended")
        if fault.method in ("signal", "gradient"):
            host, pid = self.latest["actors"].get(fault.target, (None, 0))
            if host not in (self.network.hosts if self.network else [socket.gethostname()]):
                raise LookupError(f"{fault.target} is not running on this machine")
            try:
                process = psutil.Process(pid)
            except psutil.NoSuchProcess:
                raise LookupError(f"{fault.target} has exited") from None
        elif fault.target.partition(":")[0] not in self.latest["hosts"]:
            raise LookupError(f"the run does not use {fault.target}")
        return injected(fault, process=process, network=self.network, folder=self.folder / FOLDER)

    def summary(self) -> dict[str, Any]:
        """Return the summary of the run after it has ended."""
        try:
            return dict(json.loads((self.folder / "summary.json").read_text()))
        except OSError:
            log = self.folder / FOLDER / "run.log"
            raise RunFailed(f"The run ended without a summary. See {log}.", self.folder) from None

    def _observe(self) -> None:
        now = time.time()
        for snapshot in self._reader.read():
            self.latest = snapshot
            self.steps.append((snapshot["t"], snapshot["step"]))
            if self.network:
                ports = self.network.switch.ports.items()
                self.ports.append((now, {name: {**port.counters} for name, port in ports}))
        if self.latest["step"] and (not self.memory or now - self.memory[-1][0] > MEMORY_S):
            total = 0
            for process in set(psutil.Process().children(recursive=True)) - self._earlier:
                with suppress(psutil.Error):
                    size = process.memory_info()
                    total += size.rss - size.shared
            self.memory.append((now, total))
