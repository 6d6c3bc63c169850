"""Collect and diagnose a run's telemetry in a thread of the driver."""

from __future__ import annotations

import itertools
import logging
import os
import shutil
import socket
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

from workflow.driver.context import RunContext
from workflow.driver.monitoring.remedies import Remedies
from workflow.errors import ConfigError, DataError
from workflow.monitor.diagnosis.agent import start_agent, start_detached_agent
from workflow.monitor.diagnosis.channel import INTERVAL_S, ORPHANED_S, Channel
from workflow.monitor.diagnosis.collector import EVENTS, Collector
from workflow.monitor.diagnosis.diagnoser import Diagnoser
from workflow.monitor.diagnosis.models import load_classifier
from workflow.monitor.diagnosis.report import ACT, stored_diagnosis
from workflow.monitor.diagnosis.rocknet import RockNet
from workflow.monitor.diagnosis.shards import AgentRockNet, encode_model
from workflow.monitor.diagnosis.store import TelemetryWriter

if TYPE_CHECKING:
    from workflow.runtime.ray_executor import RayExecutor

log = logging.getLogger(__name__)

RESTART_S = ORPHANED_S + 15  # an agent that is silent for this long has exited
CLOSE_S = 30.0
SAVE_S = 2.0  # the diagnosis is saved this often, and at once after a new incident
CPU_SHARE = 0.03  # of the driver; a very large run takes its snapshots less often


def start_telemetry(run: RunContext) -> Telemetry | None:
    """Start the telemetry, unless it is disabled or the actors have no processes of their own."""
    if run.config.diagnosis.enabled and hasattr(run.executor, "run_on"):
        try:
            return Telemetry(run, cast("RayExecutor", run.executor))
        except (OSError, ConfigError) as e:
            log.warning("The run continues without telemetry, which cannot start: %s", e)
    return None


class Telemetry:
    """Starts an agent on each host that has actors."""

    def __init__(self, run: RunContext, executor: RayExecutor) -> None:
        self._run, self._executor, self._here = run, executor, socket.gethostname()
        asked, earlier = run.config.diagnosis, None
        with suppress(DataError):
            earlier = stored_diagnosis(run.folder)
        classifier = load_classifier(asked.model)
        (run.folder / ACT).unlink(missing_ok=True)  # a request ends with the run that it was for
        self._remedies = Remedies(run, executor, driver=self._here)
        self._suspects: set[str] | None = None
        self._saved_at = 0.0
        self._collector = Collector(executor.driver_address())
        self._rocknet: AgentRockNet | None = None
        if isinstance(classifier, RockNet):
            channel = Channel(self._collector.endpoint[0], self._collector.secret)
            self._rocknet = AgentRockNet(classifier, channel, self._collector.shard_servers)
        self._diagnoser = Diagnoser(self._rocknet or classifier, earlier)
        self._writer = TelemetryWriter(run.folder, max_bytes=int(asked.max_mb * 2**20))
        run.journal.listeners |= dict.fromkeys(EVENTS, self._collector.note)
        self._agent = start_agent(self._settings(self._here, self._collector.endpoint[0]))
        self._started_at = {self._here: time.monotonic()}
        self._simulation: dict[str, int] = {}  # process ids of the producer and its ranks
        self._due, self._closed = 0.0, threading.Event()
        self._thread = threading.Thread(target=self._collect, name="telemetry", daemon=True)
        self._thread.start()

    def turn(self) -> None:
        """Keep the agents running and informed, and act if requested. Call from the main loop."""
        self._remedies.turn()
        self._watch_suspects()
        now = time.monotonic()
        if now < self._due:
            return
        self._due = now + INTERVAL_S
        try:
            self._watch_simulation()
            self._watch_agents(now)
        except Exception as e:  # the result names the hosts without telemetry
            log.info("Cannot start an agent or find the simulation: %r", e)
        incidents = [one for one in self._diagnoser.result.incidents if one.ongoing]
        if incidents and (self._run.config.diagnosis.act or os.path.exists(self._run.folder / ACT)):
            self._remedies.consider(incidents)

    def _watch_agents(self, now: float) -> None:
        for host in {host for host, _ in self._collector.actors.copy().values()}:
            last = max(self._started_at.get(host, 0), self._collector.received_at.get(host, 0))
            if not last or now - last > RESTART_S:
                self._started_at[host] = now
                self._start_agent(host)

    def close(self) -> None:
        """Take a last snapshot and stop the agents."""
        self._closed.set()
        self._thread.join(CLOSE_S)
        self._collector.close()
        if self._rocknet is not None:
            self._rocknet.close()
        self._agent.kill()
        self._agent.wait()

    def _settings(self, host: str, address: str) -> dict[str, Any]:
        return {
            "host": host,
            "address": address,
            "collector": self._collector.endpoint,
            "secret": self._collector.secret.hex(),
            "interfaces": self._run.config.cluster.interfaces,
            "parent": os.getpid() if host == self._here else None,
            "rocknet": self._rocknet and encode_model(self._rocknet.model),
        }

    def _start_agent(self, host: str) -> None:
        if host != self._here:
            if node := self._executor.node_of(host):
                self._executor.run_on(
                    node, start_detached_agent, self._settings(host, node.address)
                )
        elif self._agent.poll() is not None:
            self._agent = start_agent(self._settings(host, self._collector.endpoint[0]))

    def _watch_simulation(self) -> None:
        """Add the producer and its ranks once it has sent data, and so has started them."""
        source = self._run.source
        pid = source.pid("producer")
        if pid in (None, self._simulation.get("producer")) or not self._run.ingest.in_flight.begun:
            return
        with suppress(IndexError):
            for name in itertools.chain(["producer"], map("rank-{}".format, itertools.count())):
                if (found := source.pid(name)) is None:
                    break
                if name == "producer" or found != pid:
                    self._simulation[name] = found
                    joined = {"node": name, "pid": found, "host": self._here}
                    self._collector.note("producer/join", joined)

    def _watch_suspects(self) -> None:
        """Pass on the learners that newly oppose the others. One rejected gradient is no sign."""
        training = self._run.training
        if self._suspects is None:  # those of a resumed checkpoint are no news
            self._suspects = set(training.suspects)
        for name in training.opposing - self._suspects:
            why = training.suspects[name]
            self._collector.note("learner/suspected", {"learner": name, "why": why})
            self._suspects.add(name)

    def _collect(self) -> None:
        try:
            cost_s = 0.0  # a moving average
            while not self._closed.wait(max(INTERVAL_S, cost_s / CPU_SHARE)):
                began = time.thread_time()
                self._snapshot(last=False)
                cost_s += (time.thread_time() - began - cost_s) / 20
            self._snapshot(last=True)
        except Exception as e:
            log.exception("The diagnosis has stopped. The run continues without it.")
            self._diagnoser.result.note = f"the diagnosis stopped early: {e!r}"
            with suppress(OSError):
                self._diagnoser.result.save(self._run.folder)

    def _snapshot(self, *, last: bool) -> None:
        training, free_bytes = self._run.training, None
        with suppress(OSError):
            total, _, free = shutil.disk_usage(self._run.folder)
            free_bytes = free if total else None
        snapshot = self._collector.snapshot(
            driver=self._here,
            last=last,
            streaming=not self._run.ingest.status.over(),
            step=training.steps,
            excluded=training.excluded(),
            free_bytes=free_bytes,
        )
        self._diagnoser.take(snapshot)
        result, now = self._diagnoser.result, snapshot["t"]
        news = [incident.type for incident in result.incidents if incident.detected == now]
        if "disk_full" in news:  # which may keep the diagnosis from being saved
            log.warning("The disk of %s is nearly full.", self._run.folder)
        with suppress(OSError):  # the journal reports a full disk
            self._writer.write(snapshot)
            if last or news or abs(now - self._saved_at) >= SAVE_S:
                self._saved_at = now
                result.save(self._run.folder)
