"""The runs under which faults are recorded.

All read an SST stream. They differ in the reduction pattern, the model size and the step rate.
`python -m benchmarks.diagnosis.workloads FOLDER` records those that the folder lacks (root, 70
minutes for all), and then replaces the shipped table and classifier.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from workflow.commands.drill.session import DrillOptions, run_drill
from workflow.commands.drill.table import TABLE, Recording, read_drill, train
from workflow.config.loader import Config, load_config
from workflow.data.types import Array
from workflow.monitor.diagnosis.models import DATA, LAYOUT, save_classifier
from workflow.monitor.diagnosis.window import STEPS

BASE = {
    "source": {
        "producer": {
            "use": "producers.flow:VortexFlow",
            "grid": [32, 64],
            "particles_per_cell": 4,
            "last_step": 10**6,
            "pace_s": 0.5,
        },
        "stream": {"queue": 1, "open_timeout_s": 300},
    },
    "transforms": {
        "count": 1,
        "prefetch": 1,
        "plasma_preview": False,
        "chain": [
            {"use": "transforms.subsample:Subsample", "species": "e", "particles": 64},
            {"use": "transforms.phase_space:PhaseSpace", "species": "e", "change": "never"},
        ],
        "normaliser": {"use": "transforms.normalise:RunningNormaliser"},
    },
    "validation": {"every": 20, "evaluate_every": 200},
    "replay": {"batch_size": 4, "recent": 2, "reservoir": 50, "batches_per_sample": 8},
    "learners": {
        "count": 4,
        "max_restarts": 1000,
        "model": {"use": "learners.autoencoder:PointCloudVAE", "points": 64, "features": 3},
        "optimizer": {"use": "learners.optimizers:Adam", "lr": 1e-3},
    },
    "cluster": {"object_store_mb": 128},
    "diagnosis": {"max_mb": 256},
}
VOTES = ("reducer.redundancy=3", "replay.micro_batches=2", "replay.batches_per_sample=4")
WORKLOADS = {  # hosts and overrides
    "direct": (4, ()),
    "ring": (5, ("reducer.averaging=Ring", "replay.batch_size=16")),
    "star": (4, ("reducer.count=2", "reducer.rule=median", "learners.count=3")),
    "votes": (4, VOTES),
    "links": (3, ("cluster.interfaces=[eth0, eth1]", "learners.count=3")),
    "local": (1, (*VOTES, "replay.batch_size=32", "transforms.count=2")),
}
RECORDINGS = {  # workload, episodes, simultaneous faults
    "votes": ("votes", 66, 1),
    "star": ("star", 60, 1),
    "links": ("links", 60, 1),
    "local": ("local", 32, 1),
    "direct": ("direct", 60, 1),
    "ring": ("ring", 60, 1),
    "double": ("direct", 30, 2),
}


def workload(name: str, *overrides: str) -> tuple[Config, int]:
    """Return a workload's config and its number of hosts."""
    hosts, own = WORKLOADS[name]
    return load_config({**BASE, "name": name}, *own, *overrides), hosts


def save_table(recordings: Sequence[Recording], file: Path) -> None:
    """Write the NumPy archive that `load_table` reads, with one byte per level."""
    windows = [window for recording in recordings for window in recording.windows]
    index = [
        (
            recording.name,
            recording.faults,
            [(w.t, w.names, len(w.pairs)) for w in recording.windows],
        )
        for recording in recordings
    ]

    def columns(levels: Sequence[Array]) -> Array:
        return np.asfortranarray(STEPS * np.vstack(levels), np.uint8)  # compresses better

    np.savez_compressed(
        file,
        about=np.frombuffer(json.dumps(LAYOUT | {"recordings": index}).encode(), np.uint8),
        nodes=columns([w.nodes for w in windows]),
        switch=columns([levels for recording in recordings for levels in recording.switch]),
        edges=columns([w.edges for w in windows]),
        pairs=np.vstack([w.pairs for w in windows]).astype(np.uint16),
    )


def record(folder: Path) -> None:
    for seed, (name, (kind, episodes, together)) in enumerate(RECORDINGS.items(), start=1):
        if not (folder / name).exists():
            config, hosts = workload(kind)
            options = DrillOptions(hosts=hosts, seed=seed, episodes=episodes, together=together)
            run_drill(config, options, out=folder / name, progress=print)
    recordings = [read_drill(folder / name) for name in RECORDINGS]
    save_table(recordings, TABLE)
    save_classifier(train(recordings), DATA / "default.npz")


if __name__ == "__main__":
    record(Path(sys.argv[1]))
