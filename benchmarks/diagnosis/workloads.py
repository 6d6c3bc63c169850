"""The runs under which faults are recorded.

All read an SST stream. They differ in the reduction pattern, the model size and the step rate.
`python -m benchmarks.diagnosis.workloads FOLDER` records those that the folder lacks (root, 70
minutes for all), and then replaces the shipped table and classifier.
"""

from __future__ import annotations

import sys
from pathlib import Path

from workflow.commands.drill.session import DrillOptions, run_drill
from workflow.commands.drill.table import TABLE, read_drill, save_table, train
from workflow.config.loader import Config, load_config
from workflow.monitor.diagnosis.models import DATA, save_classifier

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
