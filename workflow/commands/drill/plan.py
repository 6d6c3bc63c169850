"""Draw a sequence of faults from a seed."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.monitor.diagnosis.collector import nic_name
from workflow.monitor.diagnosis.kinds import NETWORK

PROCESS = ("hang", "crash", "cpu_slow", "byz_flip")
TYPES = (*PROCESS, *NETWORK)


@dataclass(frozen=True)
class Fault:
    """A fault of an actor, a host or a "host:interface".

    `method` is "signal", "gradient" (inside a learner's computation), "host" (signals to all its
    processes) or "switch". `severity` holds the method's arguments.
    """

    type: str
    target: str
    method: str
    severity: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Targets:
    """What a drill can affect. `hooked` are the learners whose computation it can alter."""

    learners: Sequence[str]
    hooked: Sequence[str]
    others: Sequence[str]
    hosts: Sequence[str] = ()
    interfaces: Sequence[str] = ()


def draw_faults(types: Sequence[str], targets: Targets, rng: random.Random) -> Iterator[Fault]:
    """Yield faults without end. Each type occurs once before any is repeated."""
    while True:
        for kind in rng.sample(types, len(types)):
            yield (_network_fault if kind in NETWORK else _process_fault)(kind, targets, rng)


def draw_episodes(faults: Iterator[Fault], together: int) -> Iterator[list[Fault]]:
    """Group faults into episodes of up to `together` simultaneous ones on different targets."""
    while True:
        episode: dict[str, Fault] = {}
        for _, fault in zip(range(20 * together), faults, strict=False):
            if fault.type != "byz_flip" or all(f.type != fault.type for f in episode.values()):
                episode.setdefault(fault.target.partition(":")[0], fault)
            if len(episode) == together:
                break
        yield [*episode.values()]


def _process_fault(kind: str, targets: Targets, rng: random.Random) -> Fault:
    methods = ["signal"] if kind != "byz_flip" else []
    if targets.hooked and kind != "crash":
        methods.append("gradient")
    if targets.hosts and kind == "cpu_slow":
        methods.append("host")
    method = rng.choice(methods)
    candidates = {
        "signal": rng.choice([targets.learners, targets.others]),
        "gradient": targets.hooked,
        "host": targets.hosts[1:],  # the first one runs the driver
    }
    severity = {}
    if kind == "cpu_slow":
        factor = rng.uniform(4, 10) if method == "gradient" else 1 / rng.uniform(0.15, 0.5)
        severity = {"factor": round(factor, 2)}
    return Fault(kind, rng.choice(candidates[method]), method, severity)


def _network_fault(kind: str, targets: Targets, rng: random.Random) -> Fault:
    def between(low: float, high: float) -> float:
        return round(rng.uniform(low, high), 4)

    way = {"direction": rng.choice(["both", "both", "both", "in", "out"])}
    severities: dict[str, dict[str, Any]] = {
        "nic_slow": {"bytes_per_s": 1e6 * between(1, 5), "burst_bytes": rng.choice([0, 2**14])},
        "loss": {"loss": between(0.02, 0.1)},
        "corrupt": {"corruption": between(0.02, 0.1)},
        "delay": {"delay_s": between(0.004, 0.03)},
        "flap": {"down_s": between(0.3, 0.5), "period_s": between(0.8, 1.1), "direction": "both"},
        "link_down": {"loss": 1.0, "direction": "both"},
        "mtu_blackhole": {"max_frame_bytes": 1514, "direction": "both"},
    }
    target = nic_name(rng.choice(targets.hosts), rng.choice(targets.interfaces))
    return Fault(kind, target, "switch", way | severities[kind])
