"""Recorded drills as labelled windows, from which classifiers are trained and measured.

The fault plan supplies only the labels. The features come from the run's telemetry.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from workflow.commands.drill.record import read_record
from workflow.data.types import Array
from workflow.errors import DataError
from workflow.monitor.diagnosis.features import FACT_S, SNAPSHOTS, Featurizer
from workflow.monitor.diagnosis.forest import Forest
from workflow.monitor.diagnosis.kinds import CLASSES, KINDS
from workflow.monitor.diagnosis.models import DATA
from workflow.monitor.diagnosis.rocknet import RockNet
from workflow.monitor.diagnosis.rocknet_training import train_rocknet
from workflow.monitor.diagnosis.store import TelemetryReader
from workflow.monitor.diagnosis.window import HISTORY, STEPS, Feature, Window, to_levels

TABLE = DATA / "episodes.npz"
SWITCH = {"discards": Feature(1), "bytes": Feature(1e6)}
VISIBLE_S = 2.0  # from the start of a fault until it fills half of a window


@dataclass(kw_only=True)
class Recording:
    """One window per second of a drill. `switch` has the levels (nodes, SWITCH) of each."""

    name: str
    faults: Sequence[Mapping[str, Any]]
    windows: Sequence[Window]
    switch: Sequence[Array]

    def labels(self, window: Window) -> Array:
        """Return each node's index into CLASSES, or -1 while its fault begins or fades."""
        labels = np.zeros(len(window.names), int)
        for fault in (f for f in self.faults if f["start"] < window.t < f["end"] + FACT_S):
            clear = fault["start"] + VISIBLE_S <= window.t <= fault["end"] + VISIBLE_S
            for node in culprits(fault, window):
                visible = clear and window.symptoms(node).keys() & KINDS[fault["type"]].symptoms
                labels[node] = CLASSES.index(fault["type"]) if visible else -1
        return labels


def culprits(fault: Mapping[str, Any], window: Window) -> list[int]:
    """Return the nodes of a fault's target. A host has one for each interface."""
    return [i for i, n in enumerate(window.names) if fault["target"] in (n, n.partition(":")[0])]


def read_drill(folder: Path) -> Recording:
    """Label the telemetry of a finished drill. Raises DataError if there is none."""
    record, recent = read_record(folder), Featurizer()
    windows = [recent.take(snapshot) for snapshot in TelemetryReader(folder).read()]
    known = [w for w in windows[::2] if len(w.pairs) and w.t < record.get("interrupted_at", np.inf)]
    if not known:
        raise DataError(f"{folder} has no telemetry.")
    faults = [
        {key: fault[key] for key in ("type", "target", "method", "start", "end")}
        | {"host": fault["target"].partition(":")[0]}
        for fault in record["faults"]
        if not fault["skipped"] and fault["end"] > known[0].t
    ]
    for fault in faults:
        fault["host"] = recent.homes.get(fault["host"], fault["host"])
        fault["host"] = fault["host"] if record["hosts"] > 1 else "host-0"
    switch = [_switch_levels(record["ports"], window) for window in known]
    return Recording(name=folder.name, faults=faults, windows=known, switch=switch)


def _switch_levels(samples: Sequence[Any], window: Window) -> Array:
    ports = [counters for t, counters in samples if t <= window.t][-SNAPSHOTS:] or [{}]
    values = [
        [ports[-1][name][key] - ports[0][name][key] if name in ports[0] else 0 for key in SWITCH]
        for name in window.names
    ]
    return to_levels(np.array(values), SWITCH)


def train(recordings: Sequence[Recording], backend: str = "forest") -> Forest | RockNet:
    """Train a classifier on all windows of the recordings."""
    windows = [window for recording in recordings for window in recording.windows]
    labels = [r.labels(w) for r in recordings for w in r.windows]
    return train_rocknet(windows, labels) if backend == "rocknet" else Forest.fit(windows, labels)


def load_table(file: Path = TABLE) -> list[Recording]:
    """Read recordings, by default those on which the shipped classifier was trained."""
    with np.load(file) as archive:
        about, pairs = json.loads(archive["about"].tobytes()), archive["pairs"].astype(int)
        nodes, edges, switch = (
            archive[k] / np.float32(STEPS) for k in ("nodes", "edges", "switch")
        )
    recordings, node, pair = [], slice(0), slice(0)
    for name, faults, index in about["recordings"]:
        windows, ports, past = [], [], list[Mapping[str, Array]]()
        for t, names, count in index:
            node, pair = (
                slice(node.stop, node.stop + len(names)),
                slice(pair.stop, pair.stop + count),
            )
            levels = {"nodes": nodes[node], "pairs": pairs[pair], "edges": edges[pair]}
            windows.append(Window(t=t, names=names, earlier=past[-HISTORY:], **levels))
            past.append(dict(zip(names, windows[-1].profiles, strict=True)))
            ports.append(switch[node])
        recordings.append(Recording(name=name, faults=faults, windows=windows, switch=ports))
    return recordings
