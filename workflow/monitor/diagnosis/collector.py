"""Join the agents' reports and the run's own observations into snapshots.

A snapshot holds only what had reached the driver at its time, so an analysis afterwards sees the
same data as the live one. docs/development/formats.md lists its keys.
"""

from __future__ import annotations

import secrets
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Any

import orjson

from workflow.monitor.diagnosis.channel import INTERVAL_S, Channel
from workflow.monitor.diagnosis.store import Snapshot
from workflow.state.events import LossCause
from workflow.votes.ballots import BallotFault
from workflow.votes.poll import PollStatus

KINDS = ("learner", "shard", "transform", "partner", "reducer", "evaluator")
# The only journal events that the diagnosis sees. Those of the fault injector must not be added.
EVENTS = (
    *(f"{kind}/{what}" for kind in KINDS for what in ("join", "lost")),
    "learner/leave",
    "learner/diverged",
    "producer/lost",
    "reduce/disputed",
    "vote/fault",
    "vote/excluded",
)
OBSERVED = {LossCause.DEATH: "died", LossCause.TIMEOUT: "timed_out"}
WRONG = (BallotFault.OUTVOTED.value, BallotFault.WEIGHTS.value, BallotFault.DATA.value)
PROBED, WATCHED = 2, 8  # hosts on either side, in name order, for probes and for TCP statistics
KEEPALIVE_S = 5.0  # between two messages to an agent that is up to date
UNUSED_S = 20.0  # a host without actors is then forgotten, as it may be released


def neighbours(names: Sequence[str], index: int, reach: int) -> list[str]:
    """Return the other names within `reach` places of an index, on a ring."""
    near = {names[(index + step) % len(names)] for step in range(-reach, reach + 1)}
    return sorted(near - {names[index]})


def nic_name(host: str, interface: str) -> str:
    return f"{host}:{interface}"


class Collector:
    """Listens for agents on `address`. Only `note` may be called from another thread."""

    def __init__(self, address: str) -> None:
        self.secret = secrets.token_bytes(32)
        self._channel = Channel(address, self.secret)
        self.endpoint = self._channel.endpoint
        self.actors: dict[str, tuple[str, int]] = {}  # host and process id
        self.received_at: dict[str, float] = {}  # by host
        self._events: deque[tuple[str, Mapping[str, Any]]] = deque(maxlen=100_000)
        self._endpoints: dict[str, dict[str, list[Any]]] = {}  # of probes, by host and interface
        self._agents: dict[str, tuple[tuple[str, int], int]] = {}  # address, version of its orders
        self._used_at: dict[str, float] = {}  # by host
        self._shards: dict[str, list[Any] | None] = {}  # where an agent serves RockNet, by host
        self._kept_alive_at = 0.0

    def note(self, event: str, fields: Mapping[str, Any]) -> None:
        """Take one of `EVENTS`."""
        self._events.append((event, fields))

    def snapshot(self, **run: Any) -> Snapshot:
        """Return what has arrived since the previous call, with the given facts of the run."""
        reports = []
        for report, sender in self._channel.receive():
            host = report["host"]
            self._endpoints[host] = report.pop("endpoints")
            self._agents[host] = sender, report.pop("version")
            self._shards[host] = report.pop("shards", None)
            self.received_at[host] = time.monotonic()
            reports.append(report)
        events = [self._events.popleft() for _ in range(len(self._events))]
        facts = {fact[:2]: fact for event in events for fact in self._facts(*event)}
        self._forget_unused_hosts()
        self._instruct()
        return {
            "t": round(time.time(), 3),
            **run,
            "hosts": {host: [*nics] for host, nics in self._endpoints.items()},
            "actors": dict(self.actors),
            "reports": reports,
            "facts": [*facts.values()],
        }

    def shard_servers(self) -> list[tuple[str, int]]:
        """Return the endpoints of the agents that serve RockNet and have just reported."""
        since = time.monotonic() - 3 * INTERVAL_S
        reporting = (
            self._shards[host] for host in sorted(self._agents) if self.received_at[host] > since
        )
        return [(endpoint[0], endpoint[1]) for endpoint in reporting if endpoint]

    def _facts(self, event: str, fields: Mapping[str, Any]) -> list[tuple[str, str, str]]:
        """Update the list of actors, and return observations as (actor, what, details)."""
        kind, _, what = event.partition("/")
        name, why = fields.get("learner") or fields.get("node") or kind, fields.get("why", "")[:300]
        if what == "join":
            if fields["pid"]:
                self.actors[name] = fields["host"], fields["pid"]
        elif what in ("leave", "lost"):
            self.actors.pop(name, None)
            if what == "lost" and fields["cause"] in OBSERVED:
                return [(name, OBSERVED[fields["cause"]], why)]
        elif event == "vote/fault":
            if fields["standing"] == PollStatus.VERIFIED.value:  # or the majority could be wrong
                why = f"its gradient was outvoted at step {fields['step']}"
                return [(n, "outvoted", why) for n, f in fields["faults"].items() if f in WRONG]
        elif event == "reduce/disputed":
            why = f"its shard of an update was contradicted by {', '.join(fields['by'])}"
            return [(name, "disputed", f"{why}, which may be at fault instead")]
        elif "learner" in fields:
            return [(name, "disputed" if what == "suspected" else "outvoted", why)]
        return []

    def _forget_unused_hosts(self) -> None:
        now = time.monotonic()
        self._used_at |= {host: now for host, _ in self.actors.values()}
        for host, (address, _) in list(self._agents.items()):
            unused = now - self._used_at.setdefault(host, now) > UNUSED_S
            if unused and address[0] != self.endpoint[0]:
                self._channel.send({"stop": True}, address)
                del self._agents[host], self._endpoints[host]

    def _instruct(self) -> None:
        """Tell each agent which processes to watch and which peers to probe."""
        if due := time.monotonic() - self._kept_alive_at > KEEPALIVE_S:
            self._kept_alive_at = time.monotonic()
        processes: dict[str, dict[str, int]] = defaultdict(dict)
        for name, (host, pid) in self.actors.items():
            processes[host][name] = pid
        hosts = sorted(self._endpoints)
        for index, host in enumerate(hosts):
            orders = {
                "processes": processes[host],
                "peers": {
                    address: nic_name(peer, interface)
                    for peer in neighbours(hosts, index, WATCHED)
                    for interface, (address, _) in self._endpoints[peer].items()
                },
                "probes": self._probes(host, neighbours(hosts, index, PROBED)),
            }
            version, (address, known) = zlib.crc32(orjson.dumps(orders)), self._agents[host]
            if version != known:
                self._channel.send(orders | {"version": version}, address)
            elif due:
                self._channel.send({}, address)

    def _probes(self, host: str, peers: Sequence[str]) -> dict[str, dict[str, Any]]:
        """Pair the interfaces that Ray uses, which come first, and the others by name."""
        first, *others = self._endpoints[host]
        found: dict[str, dict[str, Any]] = defaultdict(dict)
        for peer in peers:
            for i, (interface, endpoint) in enumerate(self._endpoints[peer].items()):
                if i == 0 or interface in others:
                    found[interface if i else first][nic_name(peer, interface)] = endpoint
        return found

    def close(self) -> None:
        """Tell the agents to exit."""
        for address, _ in 3 * [*self._agents.values()]:
            self._channel.send({"stop": True}, address)
        self._channel.close()
