"""Patches that are drawn at each use, against one patch per output, for equally many steps.

    billow bench patches

A wave packet that covers a hundredth of the grid steepens as in Burgers' equation, and drifts
through weak noise. Errors are VRMSE on an unseen simulation, as the median of three seeds.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

import billow
from benchmarks.common.rows import row, show
from learners.inference.checkpoint_contents import contents
from learners.inference.loading import assemble
from workflow.data.types import Array
from workflow.scoring.field_scores import vrmse

CELLS = 256  # along each axis
PATCH = {"use": "transforms.fields:Patch", "size": 32}
OUTPUTS = 24
STEPS = 600
SEEDS = (1, 2, 3)
TEST_SEED = 1000


def simulate(seed: int) -> Iterator[dict[str, Array]]:
    rng = np.random.default_rng(seed)
    y, x = np.ogrid[:CELLS, :CELLS]
    centre = rng.uniform(0.25, 0.75, 2) * CELLS
    envelope = np.exp(-((y - centre[0]) ** 2 + (x - centre[1]) ** 2) / 14**2)
    u = envelope * np.sin(x / 2 + rng.uniform(0, 6)) + 0.01 * rng.normal(size=(CELLS, CELLS))
    for _ in range(OUTPUTS):
        yield {"u": u}
        flux = 0.5 * u + 0.25 * u**2
        u = u - flux + np.roll(flux, 1, axis=1)


def network() -> nn.Module:
    first = nn.Conv2d(1, 16, 3, padding=1, padding_mode="replicate")
    return nn.Sequential(first, nn.SiLU(), nn.Conv2d(16, 1, 1))


def measure(seed: int, steps: int, *, redrawn: bool) -> tuple[float, float]:
    """Return the error of a run's model, and the run's time [s]."""
    window = {"use": "transforms.fields:NextStep", "records": ["u"]}
    config = {
        "seed": seed,
        "source": {"producer": {"use": f"{__name__}:simulate"}},
        "transforms": {"chain": [window] if redrawn else [window, PATCH]},
        "replay": {"augment": [PATCH] if redrawn else []},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": {"use": network}},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
            "ema": 0.98,
        },
        "limits": {"steps_after_end": steps},
    }
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        began = time.perf_counter()
        billow.run(config, out=folder, inline=True)
        time_s = time.perf_counter() - began
        model = assemble(*contents(Path(folder))[1:])
    frames = np.array([[output["u"]] for output in simulate(TEST_SEED)])
    predictions = model.predict({"input": frames[:-1]})["target"]
    return float(np.mean([*map(vrmse, predictions, frames[1:])])), time_s


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the error and the time of both ways to cut patches."""
    seeds, steps = (SEEDS[:1], STEPS // 10) if quick else (SEEDS, STEPS)
    measure(0, 1, redrawn=True)  # so that imports are not timed
    ours, peer = ([measure(seed, steps, redrawn=way) for seed in seeds] for way in (True, False))
    rows = []
    for i, (case, unit) in enumerate([("one step", "VRMSE"), ("whole run", "s")]):
        own, other = (statistics.median(result[i] for result in some) for some in (ours, peer))
        rows.append(row(case, unit, own, "one patch per output", other))
    show("Patches drawn at each use", rows, 3)
    return rows
