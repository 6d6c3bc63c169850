"""Turn the most recent snapshots into a `Window`.

A node is compared with similar nodes where possible, so that a fault is also found if it was there
from the start, and a change that affects everyone is blamed on nobody.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from statistics import median, median_low
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.monitor.diagnosis.channel import INTERVAL_S
from workflow.monitor.diagnosis.collector import nic_name
from workflow.monitor.diagnosis.store import Snapshot
from workflow.monitor.diagnosis.window import EDGE, HISTORY, NODE, Feature, Window, to_levels

Values = dict[str, float]
Samples = Sequence[Mapping[str, Any]]
Pair = tuple[str, str]

SNAPSHOTS = 6  # per window
FACT_S = 5.0  # an observation of the run stays in the windows for this long
USUAL = 240  # windows whose median is the usual value
WARM_UP = 3  # gradients of a new learner that may be slow
BULK_BYTES = 2**14  # less says nothing about bandwidth
STATE_S = INTERVAL_S / 4  # between two process states


def total(samples: Iterable[Mapping[str, Any]], key: str) -> float:
    return float(sum(sample.get(key, 0) for sample in samples))


class Featurizer:
    """Receives snapshots in order.

    Attributes:
        frozen: While set, the usual values are not updated.
        reports: The agents' reports in the current window, by host.
        facts: The run's recent observations as (time, details), by (actor, what).
        homes: The host of each actor that was ever seen.
        without_agent: Hosts that send TCP data but no probes.
    """

    def __init__(self) -> None:
        self.frozen = False
        self.reports: dict[str, list[Mapping[str, Any]]] = {}
        self.facts: dict[Pair, tuple[float, str]] = {}
        self.homes: dict[str, str] = {}
        self.without_agent: set[str] = set()
        self._recent: deque[Snapshot] = deque(maxlen=SNAPSHOTS)
        self._received_at: Values = {}
        self._history: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=USUAL))
        self._gradients: dict[str, tuple[int, float, deque[tuple[float, float]]]] = {}
        self._stages: dict[str, int] = {}
        self._profiles: deque[Mapping[str, Array]] = deque(maxlen=2 * HISTORY)

    def take(self, snapshot: Snapshot) -> Window:
        """Return the window that ends with this snapshot."""
        self._remember(snapshot)
        nodes = self._interfaces(snapshot)
        edges = self._links()
        self._add_actors(snapshot, nodes, edges)
        nodes = dict(sorted(nodes.items()))  # the order of arrival must not affect a verdict
        names = {name: i for i, name in enumerate(nodes)}
        joined = sorted({(min(pair), max(pair)) for pair in edges if set(pair) <= names.keys()})
        pairs = [pair for a, b in joined for pair in ((a, b), (b, a))]
        window = Window(
            t=snapshot["t"],
            names=[*names],
            nodes=_levels([*nodes.values()], NODE),
            pairs=np.array([(names[a], names[b]) for a, b in pairs], int).reshape(-1, 2),
            edges=_levels([edges.get(pair, {}) for pair in pairs], EDGE),
            earlier=[*self._profiles][len(self._profiles) % 2 :: 2],
        )
        self._profiles.append(dict(zip(names, window.profiles, strict=True)))
        return window

    def _remember(self, snapshot: Snapshot) -> None:
        now = snapshot["t"]
        self._recent.append(snapshot)
        self.reports = {host: [] for host in snapshot["hosts"]}
        for report in (report for each in self._recent for report in each["reports"]):
            self.reports.get(report["host"], []).append(report)
        self.homes |= {name: host for name, (host, _) in snapshot["actors"].items()}
        self.facts = {key: fact for key, fact in self.facts.items() if now - fact[0] < FACT_S}
        self.facts |= {(name, what): (now, why) for name, what, why in snapshot["facts"]}
        for report in snapshot["reports"]:
            self._received_at[report["host"]] = now
            for name, process in report["processes"].items():
                self._note_gradients(name, process, now)
            for peer, probe in (item for nic in report["probes"].values() for item in nic.items()):
                silent = probe["silence_s"] > 1 + report["interval_s"] and not probe["received"]
                if silent and report["tcp"].get(peer, {}).get("received_bytes"):
                    self.without_agent.add(peer.partition(":")[0])
        self.without_agent -= {report["host"] for report in snapshot["reports"]}

    def _note_gradients(self, name: str, process: Mapping[str, Any], now: float) -> None:
        """Keep each learner's latest computing times, even if they span more than a window."""
        pid, seen, times = self._gradients.get(name, (0, 0.0, deque()))
        if pid != process["pid"]:
            seen, times = 0, deque(maxlen=SNAPSHOTS - 1)
        if (count := process.get("gradients", 0)) and seen >= WARM_UP:
            times.append((now, math.exp(process.get("log_compute_s", 0) / count)))
        self._gradients[name] = process["pid"], seen + count, times
        if count:  # a process that has died reports no stage
            self._stages[name] = process.get("stage", 0)

    def _usual(self, key: str, values: Iterable[float]) -> float:
        """Return the median over time of the lower quartile of the values."""
        history, ordered = self._history[key], sorted(values)
        if ordered and not (self.frozen and history):
            history.append(ordered[len(ordered) // 4])
        return median(history) if history else math.inf

    # ------------------------------------------------------------ the network

    def _interfaces(self, snapshot: Snapshot) -> dict[str, Values]:
        lags = {}
        for host, reports in self.reports.items():
            if len(ordered := sorted(lag for report in reports for lag in report["lags_s"])) > 8:
                lags[host] = ordered[2 * len(ordered) // 3]
        nodes = {}
        for host, interfaces in snapshot["hosts"].items():
            nics = [report.get("nic", {}) for report in self.reports[host]]
            protocols = [report.get("protocols", {}) for report in self.reports[host]]
            silent_s = snapshot["t"] - self._received_at.get(host, snapshot["t"])
            for name in interfaces:
                errors = total(protocols, "checksum_errors") + total(nics, f"{name}/rx_errors")
                nodes[nic_name(host, name)] = {
                    "is_interface": 1,
                    "unreported": 0 if host in self.without_agent else min(silent_s, FACT_S),
                    "checksum_errors": errors,
                    "nic_drops": total(nics, f"{name}/rx_drops") + total(nics, f"{name}/tx_drops"),
                    "lag": 1e3 * (lags[host] - median_low(lags.values())) if host in lags else 0,
                }
        anywhere = {"errors_anywhere": total(nodes.values(), "checksum_errors")}
        return {name: values | anywhere for name, values in nodes.items()}

    def _links(self) -> dict[Pair, Values]:
        probes: dict[Pair, list[Mapping[str, Any]]] = defaultdict(list)  # by sender and receiver
        tcp: dict[Pair, list[Mapping[str, Any]]] = defaultdict(list)
        for host, reports in self.reports.items():
            for report, interface in ((r, name) for r in reports for name in r["probes"]):
                for peer, probe in report["probes"][interface].items():
                    if peer.partition(":")[0] not in self.without_agent:
                        probes[peer, nic_name(host, interface)].append(probe)
                        tcp[nic_name(host, interface), peer].append(report["tcp"].get(peer, {}))
        edges: dict[Pair, Values] = defaultdict(dict)
        for (a, b), samples in probes.items():
            edges[a, b] |= _probe_features(samples, probes.get((b, a), ()))
            edges[b, a] |= _tcp_features(tcp[b, a], tcp.get((a, b), ()))
        networks: dict[tuple[str, str], list[Values]] = defaultdict(list)
        for (a, _), values in edges.items():
            host, _, interface = a.partition(":")
            first = self._recent[-1]["hosts"].get(host, [interface])[0] == interface
            for key in values.keys() & {"delay", "frame_delay", "tcp_rtt", "rate_drop"}:
                networks["" if first else interface, key].append(values)
        for (network, key), members in networks.items():
            usual = self._usual(f"{network}/{key}", (values[key] for values in members))
            for values in members:
                values[key] = values[key] / usual if key == "rate_drop" else values[key] - usual
        return edges

    # ------------------------------------------------------------ the actors

    def _add_actors(
        self, snapshot: Snapshot, nodes: dict[str, Values], edges: dict[Pair, Values]
    ) -> None:
        times, computing_s = {}, {}
        for name, (pid, _, recent) in self._gradients.items():
            current = snapshot["actors"].get(name, (0, 0))[1] == pid and len(recent) > 2
            if current and snapshot["t"] - recent[-1][0] < FACT_S / 2 + 3 * recent[-1][1]:
                times[name] = [took_s for _, took_s in recent]
        usual_s, elsewhere_s = self._reference_times(times)
        # Stages take turns, so a burst of load hits them unequally. Only a steady slowdown counts.
        own = min if len(usual_s) > 1 else median
        for name in sorted({*snapshot["actors"], *(name for name, _ in self.facts)}):
            host, pid = snapshot["actors"].get(name) or (self.homes.get(name, ""), 0)
            reports = self.reports.get(host, [])
            samples = [p for r in reports if (p := r["processes"].get(name)) and p["pid"] == pid]
            seconds = max(total(reports, "interval_s"), 1.0)
            values = nodes[name] = _process_features(samples, seconds)
            values |= {what: (name, what) in self.facts for what in ("died", "outvoted")}
            if name in times:
                expected_s = elsewhere_s[self._stages[name]]
                values["slowdown"] = own(times[name]) / expected_s - 1
                values["least_slowdown"] = min(times[name]) / expected_s - 1
            if samples and self._gradients[name][1] >= WARM_UP:
                computing_s[name] = max(sample.get("computing_s", 0) for sample in samples)
            waits: Counter[str] = Counter()
            for sample in samples:
                waits.update(sample.get("waits_s", {}))
            for peer, waited_s in waits.items():
                edges[peer, name]["awaited"] = waited_s / seconds
            if host in snapshot["hosts"]:
                interface = nic_name(host, snapshot["hosts"][host][0])
                edges[name, interface], values["lag"] = {}, nodes[interface]["lag"]
        # If all learners take long, as when a model is compiled again, none of them is at fault.
        common_s = 2 * min(computing_s.values()) if len(computing_s) > 1 else 0
        for name, took_s in computing_s.items():
            nodes[name]["overdue"] = took_s - 15 * usual_s[self._stages[name]] - common_s

    def _reference_times(
        self, times: Mapping[str, Sequence[float]]
    ) -> tuple[dict[int, float], dict[int, float]]:
        """Return, by pipeline stage, a gradient's usual time and the time to expect now.

        Stages differ in cost, so each is compared with its replicas, or with its own past if it has
        none. A slowdown that most actors of all stages share is expected too.
        """
        typical: dict[int, list[float]] = {stage: [] for stage in self._stages.values()}
        for name, each in times.items():
            typical[self._stages[name]].append(median(each))
        usual = {stage: self._usual(f"gradient/{stage}", some) for stage, some in typical.items()}
        factors = [took_s / usual[stage] for stage, some in typical.items() for took_s in some]
        shared = median_low(factors or [1.0])
        return usual, {
            stage: max(median_low(some) if len(some) > 1 else usual[stage], shared * usual[stage])
            for stage, some in typical.items()
        }


def _levels(rows: Sequence[Values], features: Mapping[str, Feature]) -> Array:
    values = np.array([[row.get(name, 0) for name in features] for row in rows], float)
    return to_levels(values.reshape(-1, len(features)), features)


def _probe_features(samples: Samples, returning: Samples) -> Values:
    lost, delivered = total(samples, "lost"), [s for s in samples if "delay_s" in s]
    large = [s["large_delay_s"] - s["delay_s"] for s in delivered if "large_delay_s" in s]
    values = {
        "probe_loss": (loss := lost / max(1, lost + total(samples, "received"))),
        "silence": min(FACT_S, max(s["silence_s"] for s in samples)),
        "large_loss": (len(delivered) - len(large)) / max(len(delivered), SNAPSHOTS - 1) - loss,
    }
    if delivered:
        values["queue_delay"] = 1e3 * median_low(s["queue_s"] for s in delivered)
    if large:
        values["frame_delay"] = 1e3 * median_low(large)
    if delivered and (back := [s["delay_s"] for s in returning if "delay_s" in s]):
        values["delay"] = 1e3 * (median(s["delay_s"] for s in delivered) + median(back))
    return values


def _tcp_features(samples: Samples, at_receiver: Samples) -> Values:
    segments = total(samples, "segments") + 20  # one event on an idle link is no rate
    values = {
        "retransmits": (total(samples, "retransmits") - total(samples, "spurious")) / segments,
        "gaps": total(at_receiver, "gaps") / segments,
        "backoff": max(s.get("backoff", 0) for s in samples),
    }
    if bulk := [s for s in samples if s.get("busiest_bytes", 0) >= BULK_BYTES]:
        values["tcp_rtt"] = median(s["rtt_us"] for s in bulk) / 1e3
        values["rate_drop"] = 1 / max(1, median(s["bytes_per_s"] for s in bulk))
    return values


def _process_features(samples: Samples, seconds: float) -> Values:
    states = "".join(sample["states"] for sample in samples).upper()
    # Uninterruptible I/O is normal unless it lasts for a whole window.
    stuck = len(samples) > 4 and set(states) == {"D"} and not total(samples, "cpu_s")
    pauses = [len(states)] if stuck else [len(run) for run in re.findall("T+", states)]
    idle = sum(set(s["states"].upper()) <= {"T", "D"} and not s.get("cpu_s") for s in samples)
    return {
        "suspended": sum(pauses) / max(len(states), 16),
        "suspended_for": STATE_S * max(pauses, default=0) if idle else 0,
        "resumptions": len(pauses) - 1,
        "runnable": total(samples, "runnable_s") / seconds,
    }
