"""The unprivileged process that reports one host's telemetry to the collector.

It runs outside the actors, because a process that hangs cannot report.
"""

from __future__ import annotations

import hmac
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from typing import Any

import psutil

from workflow.monitor.diagnosis.channel import INTERVAL_S, ORPHANED_S, Channel
from workflow.monitor.diagnosis.connections import Connections
from workflow.monitor.diagnosis.counters import HostCounters, ProcessCounters
from workflow.monitor.diagnosis.probes import Prober
from workflow.system.network import local_addresses
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, python_environment

TICKS = 4  # probes and process states per report


def start_agent(settings: Mapping[str, Any]) -> subprocess.Popen[bytes]:
    """Start an agent on this host; see `Agent` for the settings."""
    return spawn(
        [*PYTHON, "-m", "workflow.monitor.diagnosis.agent"],
        environment=python_environment() | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
        message=json.dumps(settings).encode(),
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    )


def start_detached_agent(settings: Mapping[str, Any]) -> None:
    """Start an agent that outlives this process. The settings must name no parent."""
    start_agent(settings).wait()


class Agent:
    """Samples a host and probes its peers.

    Args:
        host: The name under which the run knows this host.
        address: This host's address on the collector's network.
        collector: The collector's address and port.
        secret: The run's key, in hexadecimal.
        interfaces: Further interfaces to watch.
        parent: Exit as soon as this process is no longer the parent.
        rocknet: A classifier from `shards.encode_model`, of which this agent serves a shard.
    """

    def __init__(
        self,
        *,
        host: str,
        address: str,
        collector: tuple[str, int],
        secret: str,
        interfaces: list[str],
        parent: int | None,
        rocknet: Mapping[str, Any] | None = None,
    ) -> None:
        self._host, self._collector, self._parent = host, (collector[0], collector[1]), parent
        self._channel = Channel(address, bytes.fromhex(secret))
        names, links = local_addresses(), psutil.net_if_stats()
        addresses = {names.get(address, "lo"): address}
        addresses |= {n: a for a, n in names.items() if n in interfaces and n not in addresses}
        token = hmac.digest(secret.encode(), b"probe", "sha256")[:8]
        self._probers = {
            name: Prober(own, mtu=getattr(links.get(name), "mtu", 1500), token=token)
            for name, own in addresses.items()
        }
        self._counters = HostCounters([*addresses])
        self._connections: Connections | None = None
        self._processes: dict[str, ProcessCounters] = {}
        self._peers: dict[str, str] = {}  # names by address
        self._received_at = self._reported_at = time.monotonic()
        self._cpu_s, self._version = time.process_time(), 0
        self._shards: Channel | None = None
        if rocknet is not None:
            from workflow.monitor.diagnosis.shards import serve_shards  # only this needs NumPy

            self._shards = Channel(address, bytes.fromhex(secret))
            threading.Thread(target=serve_shards, args=(self._shards, rocknet), daemon=True).start()

    def run(self) -> None:
        """Report until the collector says stop or is gone."""
        jitter = random.Random()  # so that the samples do not lock on to a periodic fault
        while self._follow_instructions():
            lags_s = []
            for tick in range(TICKS):
                pause_s, began = jitter.uniform(0.8, 1.2) * INTERVAL_S / TICKS, time.monotonic()
                time.sleep(pause_s)
                lags_s.append(round(time.monotonic() - began - pause_s, 4))
                if self._parent not in (None, os.getppid()):
                    return
                for prober in self._probers.values():
                    prober.send()
                    if tick == 0:
                        prober.send(large=True)
                for process in self._processes.values() if tick < TICKS - 1 else ():
                    process.note_state()
            self._channel.send(self._report() | {"lags_s": lags_s}, self._collector)

    def _follow_instructions(self) -> bool:
        """Apply the collector's messages, and return whether to continue."""
        for message, _ in self._channel.receive():
            self._received_at = time.monotonic()
            if message.get("stop"):
                return False
            if "processes" not in message:
                continue
            self._version, self._peers = message["version"], message["peers"]
            for name, prober in self._probers.items():
                prober.set_peers(message["probes"].get(name, {}))
            for name, process in list(self._processes.items()):
                if message["processes"].get(name) != process.pid:
                    self._processes.pop(name).close()
            for name in message["processes"].keys() - self._processes.keys():
                self._processes[name] = ProcessCounters(message["processes"][name])
        return self._parent is not None or time.monotonic() - self._received_at < ORPHANED_S

    def _report(self) -> dict[str, Any]:
        now, cpu_s = time.monotonic(), time.process_time()
        report = {
            "host": self._host,
            "version": self._version,
            "endpoints": {name: prober.endpoint for name, prober in self._probers.items()},
            "shards": self._shards and self._shards.endpoint,
            "interval_s": round(now - self._reported_at, 3),
            "agent_cpu_s": round(cpu_s - self._cpu_s, 5),
            **self._counters.sample(),
            "tcp": self._tcp(),
            "probes": {name: prober.sample() for name, prober in self._probers.items()},
            "processes": {name: process.sample() for name, process in self._processes.items()},
            "missing": self._counters.missing | self._missing_probes(),
        }
        self._reported_at, self._cpu_s = now, cpu_s
        return report

    def _missing_probes(self) -> dict[str, str]:
        why = "none has arrived; check the link and the firewall"
        return {
            f"probes from {peer}": why for p in self._probers.values() for peer in p.silent_peers()
        }

    def _tcp(self) -> Mapping[str, Any]:
        if self._peers and "tcp" not in self._counters.missing:
            try:
                self._connections = self._connections or Connections()
                return self._connections.sample(self._peers)
            except OSError as e:
                self._counters.missing["tcp"] = str(e.strerror)
        return {}


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # Ray's workers block the stop signals
    settings = json.loads(sys.stdin.read() or "null")
    if settings and (settings["parent"] is not None or not os.fork()):
        Agent(**settings).run()


if __name__ == "__main__":
    main()
