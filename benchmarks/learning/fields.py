"""Train configs/khi-fields.yaml, and compare it with persistence on simulations of other seeds."""

from __future__ import annotations

import json
import tempfile
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any

import billow
from benchmarks.common.rows import row, show
from workflow import plugins, streams
from workflow.evaluation.evaluate import evaluate

CONFIG = Path(str(files("billow") / "configs" / "khi-fields.yaml"))
UNSEEN_SEEDS = (1001, 1002, 1003)


def simulate(path: Path, seed: int) -> None:
    """Save the fields of the config's simulation, without its particles."""
    producer = plugins.build(billow.load_config(CONFIG).source.producer, "source.producer")
    series = replace(producer.series(), constants={})
    writer = streams.open_writer("bp5", path, series)
    for frames in producer.iterations(seed, hosting=billow.Hosting.INLINE):
        kept = [name for name in frames[0].arrays if name.split("/")[0] in series.meshes]
        writer.put([replace(f, arrays={name: f.arrays[name] for name in kept}) for f in frames])
    writer.close()


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the one-step and rollout VRMSE for each unseen seed."""
    rows = []
    with tempfile.TemporaryDirectory() as place:
        trained = billow.run(CONFIG, out=Path(place, "run"), inline=True).folder
        for seed in UNSEEN_SEEDS[: 1 if quick else None]:
            data, out = Path(place, f"{seed}.bp5"), Path(place, f"evaluation-{seed}")
            simulate(data, seed)
            evaluate(trained, [data], trained_on=(), out=out, draws=1, plot=False, plain=True)
            steps = json.loads((out / "vrmse.json").read_text())["steps"]
            for n in ("1", "5", "30"):
                error, peer = steps[n]["model"] or float("inf"), steps[n]["persistence"]
                rows.append(row(f"seed {seed}, step {n}", "VRMSE", error, "persistence", peer))
    show("Field surrogate on unseen seeds", rows, 3)
    return rows
