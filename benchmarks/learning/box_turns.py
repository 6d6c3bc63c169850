"""The validation loss if a run reads only a few of 512 boxes per output, as `init` chooses.

The peer reads all boxes, and takes as many steps. Both use the config of `billow init --from`, and
are scored on every box of the validation outputs of a Kelvin-Helmholtz simulation.
"""

from __future__ import annotations

import json
import math
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import yaml

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from workflow.commands.suggestion.readers import BOXES
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.data.types import Array, Frame, Sample
from workflow.driver.launch import load_plan
from workflow.ingest import chain as chains
from workflow.ingest.local.offline import Selection, each_frame, read_iterations
from workflow.system.processes import PYTHON

BILLOW = (*PYTHON, "-m", "billow")
TILES = {"x": 16, "y": 32}  # stand for ranks
FIRST, PERIOD = 500, 20  # solver steps
SEEDS = (11, 12, 13)
BATCHES_PER_OUTPUT = 4 * BOXES


def simulate(series: Path) -> dict[str, Any]:
    """Write the simulation, and return the config that trains on its tiles."""
    settings = {"grid": [96, 192], "ranks": 1, "first_step": FIRST, "period": PERIOD}
    overrides = [f"source.producer.{key}={json.dumps(value)}" for key, value in settings.items()]
    example = EXAMPLES_FOLDER / "khi-laptop.yaml"
    call([*BILLOW, "simulate", example, *overrides, "--out", series], folder=series.parent)
    config: dict[str, Any] = yaml.safe_load(call([*BILLOW, "init", "--from", series]))
    config["source"]["tiles"] = TILES
    return config


def validation_boxes(config: dict[str, Any]) -> Array:
    """Return the samples (boxes, points, features) of the outputs that a run holds out."""
    plan = load_plan(config)
    every = plan.config.validation.every
    paths = [Path(config["source"]["contact"])]
    selection = Selection(plan.chain, plan.config.source.tiles)
    frames = each_frame(read_iterations(paths, selection, name="recording"))
    samples = [
        chains.run(plan.chain, frame, seed=0)
        for frame in frames
        if isinstance(frame, Frame) and (frame.iteration - FIRST) // PERIOD % every == every // 2
    ]
    return np.stack([one.arrays["particles"] for one in samples if isinstance(one, Sample)])


def train(config: dict[str, Any], boxes: int, out: Path) -> Path:
    """Train on so many boxes of each output, and return the run folder."""
    limit = f"transforms.boxes_per_actor={boxes}"
    rate = f"replay.batches_per_sample={BATCHES_PER_OUTPUT / boxes}"
    return Path(billow.run(config, limit, rate, inline=True, out=out).folder)


def mean_loss(folder: Path, samples: Array) -> float:
    model = billow.load_model(folder)
    batches = samples.reshape(-1, TILES["y"], *samples.shape[1:])
    return float(np.mean([model.losses({"particles": batch})["total"] for batch in batches]))


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return a row for each of three seeds, or for one."""
    rows = []
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
        config = simulate(Path(place, "khi.bp5"))
        samples = validation_boxes(config)
        for seed in SEEDS[: 1 if quick else None]:
            losses = []
            for boxes in (BOXES, math.prod(TILES.values())):
                folder = train(config | {"seed": seed}, boxes, Path(place, f"{seed}-{boxes}"))
                losses.append(mean_loss(folder, samples))
            few, every = losses
            rows.append(row(f"{BOXES} boxes, seed {seed}", "loss", few, "all boxes", every))
    show("Boxes that take turns", rows, 4)
    return rows
