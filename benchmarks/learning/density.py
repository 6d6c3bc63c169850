"""Quality of the default run's model on an unseen simulation, with and without a stall budget.

    billow bench density

Each case is a `billow run` of configs/khi-laptop.yaml. Its model reconstructs every box of another
seed, and is scored by W1 of u_x against a second draw of that box. The "paced" cases replay
the simulation at a fixed rate, like one that has cores of its own, and ask for more training.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show
from learners.deploy import safetensors_file
from learners.evaluation.metrics import direction_accuracy
from learners.inference import loading
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.config.loader import read_config
from workflow.data.types import Array, Hosting, Sample
from workflow.driver.planning.plan import plan
from workflow.ingest import chain as chains
from workflow.scoring.distributions import quantiles

CONFIG = EXAMPLES_FOLDER / "khi-laptop.yaml"
UNSEEN = 1001
CASES = {
    "default": [],
    "PointCloudVAE": [
        "learners.model={use: 'learners.autoencoder:PointCloudVAE', points: 256}",
        "learners.optimizer.lr=0.003",
    ],
    "seed 8": ["seed=8"],
    "seed 9": ["seed=9"],
    "stall budget 0.05": ["replay.stall_budget=0.05"],
    "stall budget 0.5": ["replay.stall_budget=0.5"],
    "hardly any training": ["replay.batches_per_sample=0.01"],
}
BUDGETS, RATE_HZ = ("null", "0.5", "0.05"), 4


def billow(command: str, *arguments: str) -> None:
    """Run a command on CONFIG."""
    line = [sys.executable, "-m", "workflow.commands.cli", command, str(CONFIG), *arguments]
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        subprocess.run(line, check=True, stdout=subprocess.DEVNULL, cwd=folder)


def paced(series: Path, budget: str) -> list[str]:
    """Return the overrides that replay a series with a stall budget."""
    producer = {"use": "producers.recording:Recording", "path": str(series), "rate_hz": RATE_HZ}
    training = ["replay.batches_per_sample=16", f"replay.stall_budget={budget}"]
    return [f"source.producer={json.dumps(producer)}", *training]


def unseen_boxes(overrides: Sequence[str]) -> Array:
    """Return two draws of every box of an unseen simulation, (2, boxes, points, features)."""
    planned = plan(read_config(CONFIG, overrides))
    assert planned.producer is not None
    draws: list[list[Array]] = [[], []]
    for frames in planned.producer.iterations(UNSEEN, hosting=Hosting.INLINE):
        for seed, into in enumerate(draws):
            made = [chains.run(planned.chain, frame, seed=seed) for frame in frames]
            into += [one.arrays["particles"] for one in made if isinstance(one, Sample)]
    return np.array(draws)


def measure(case: str, overrides: Sequence[str], boxes: Array) -> list[dict[str, Any]]:
    """Train one model, and return its rows."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name:
        folder, exported = Path(name) / "run", Path(name) / "model.safetensors"
        billow("run", *overrides, "--out", str(folder))
        summary = json.loads((folder / "summary.json").read_text())
        safetensors_file.export(folder, exported)
        decoded = loading.load(exported).reconstruct({"particles": boxes[0]})
    error, floor, point = (
        float(np.abs(quantiles(guess[..., 0]) - quantiles(boxes[1, ..., 0])).mean())
        for guess in (decoded, boxes[0], boxes[0].mean(axis=1, keepdims=True))
    )
    right = [direction_accuracy(a[None], b) for a, b in zip(decoded, boxes[1], strict=True)]
    return [
        row(case, "W1 of u_x", error, "sampling floor", floor),
        row(case, "W1 of u_x", error, "box mean", point),
        row(case, "direction", float(np.nanmean(right))),
        *(
            row(case, k, summary[k])
            for k in ("training_steps", "producer_stall_fraction", "wall_s")
        ),
    ]


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Measure all cases, or two on a short simulation."""
    short = ["source.producer.last_step=700"] if quick else []
    boxes, rows = unseen_boxes(short), []
    for case in list(CASES)[: 2 if quick else None]:
        rows += measure(case, [*short, *CASES[case]], boxes)
    if not quick:
        with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
            series = Path(folder) / "khi.bp5"
            billow("simulate", "--out", str(series))
            for budget in BUDGETS:
                rows += measure(f"paced, stall budget {budget}", paced(series, budget), boxes)
    show("Reconstruction of an unseen simulation", rows, digits=4)
    return rows
