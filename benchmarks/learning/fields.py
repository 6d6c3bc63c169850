"""Train configs/khi-fields.yaml, and compare it with persistence on simulations of other seeds."""

from __future__ import annotations

import json
import math
import statistics
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

import billow
from benchmarks.common.rows import row, show
from workflow import streams
from workflow.commands.evaluation.evaluate import evaluate
from workflow.commands.suggestion.config_text import render_block
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.data import plugins

CONFIG = EXAMPLES_FOLDER / "khi-fields.yaml"
SEEDS, UNSEEN_SEEDS = range(1, 6), (1001, 1002, 1003)


def simulate(path: Path, seed: int) -> None:
    """Save the fields of the config's simulation, without its particles."""
    producer = plugins.build(billow.load_config(CONFIG).source.producer, "source.producer")
    series = replace(producer.series(), constants={})
    writer = streams.open_writer("bp5", path, series)
    for frames in producer.iterations(seed, hosting=billow.Hosting.INLINE):
        kept = [name for name in frames[0].arrays if name.split("/")[0] in series.meshes]
        writer.put([replace(f, arrays={name: f.arrays[name] for name in kept}) for f in frames])
    writer.close()


def with_settings_of_init() -> dict[str, Any]:
    """Return the config with the optimizer, schedule, average and noise that `init` writes."""
    config: dict[str, Any] = yaml.safe_load(CONFIG.read_text())
    config["learners"] |= yaml.safe_load(render_block("optimizer"))
    config["learners"]["model"] |= yaml.safe_load(render_block("noise"))
    return config


def score(seed: int, unseen: list[Path], config: Path | dict[str, Any] = CONFIG) -> Any:
    """Train with a seed, and return the errors by number of steps."""
    with tempfile.TemporaryDirectory() as place:
        folder, out = Path(place, "run"), Path(place, "evaluation")
        billow.run(config, f"seed={seed}", out=folder, inline=True)
        evaluate(folder, unseen, trained_on=(), out=out, draws=1, plot=False, plain=True)
        return json.loads((out / "vrmse.json").read_text())["steps"]


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the VRMSE on the unseen simulations: the median of five training seeds, or one."""
    with tempfile.TemporaryDirectory() as place:
        unseen = [Path(place, f"{seed}.bp5") for seed in UNSEEN_SEEDS[: 1 if quick else None]]
        for data in unseen:
            simulate(data, int(data.stem))
        seeds = SEEDS[: 1 if quick else None]
        rows = _rows("", [score(seed, unseen) for seed in seeds])
        if not quick:
            config = with_settings_of_init()
            rows += _rows("untuned, ", [score(seed, unseen, config) for seed in seeds])
    show("Field surrogate on unseen seeds", rows, 3)
    return rows


def _rows(prefix: str, found: list[Any]) -> list[dict[str, Any]]:
    rows = []
    for n in ("1", "5", "30"):
        errors, peer = (
            [steps[n]["model"] or math.inf for steps in found],
            found[0][n]["persistence"],
        )
        rows.append(
            row(f"{prefix}step {n}", "VRMSE", statistics.median(errors), "persistence", peer)
        )
    rows.append(row(f"{prefix}step 30, worst seed", "VRMSE", max(errors), "persistence", peer))
    return rows
