"""Accuracy of the example khi-3d on simulations with unseen seeds, and on PIConGPU.

    billow bench khi_3d --data FOLDER

The example runs three times inline, each time with other simulations and weights. If FOLDER has a
`pairs.npz` with PIConGPU's spectra along +x and -x, the models are tested on those too, as are
three more whose simulations have its grid and particle count. Runs, tables and figures are kept in
runs/bench-khi-3d/, and finished runs are reused.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.common.rows import show
from benchmarks.learning import inversion_training as offline
from benchmarks.learning.inversion_runs import (
    Score,
    flow_scores,
    median_rows,
    run_example,
    score_run,
    unseen_samples,
)
from transforms.spectrum import LogSpectrum
from workflow.commands.evaluation.trained import find_trained_run
from workflow.data.types import Array, Box, Frame, Sample, Unit
from workflow.errors import ConfigError
from workflow.ingest import chain as chains

KEPT = Path("runs") / "bench-khi-3d"
RECORD = "Amplitude_distributed"
MATCHED = ("source.producer.grid=[40,96,6]", "source.producer.particles_per_cell=2")


class Size(NamedTuple):
    seeds: Sequence[int]  # of the runs
    overrides: Sequence[str]
    unseen_members: int


FULL = Size(seeds=(7, 8, 9), overrides=(), unseen_members=4)
QUICK = Size(
    seeds=(7,),
    overrides=("source.ensemble.members=3", "limits.steps_after_end=200"),
    unseen_members=1,
)


def scores_on_picongpu(folder: Path, pairs: Path, case: str) -> dict[str, Score]:
    """Return a run's `flow_scores` on PIConGPU's boxes."""
    stages = [stage for stage in find_trained_run(folder).chain if isinstance(stage, LogSpectrum)]
    samples = []
    for frame, flow in _picongpu_boxes(pairs):
        sample = chains.run(stages, frame, seed=0)
        assert isinstance(sample, Sample)
        samples.append(replace(sample, arrays={**sample.arrays, "particles": flow[:, None]}))
    scores = flow_scores(folder, samples)
    return {f"{case} on PIConGPU: {title}": score for title, score in scores.items()}


def _picongpu_boxes(pairs: Path) -> Iterator[tuple[Frame, Array]]:
    """Yield each box's radiation, and the quantiles of its u_x."""
    data = np.load(pairs)
    units = {RECORD: Unit(si=float(data["unitSI"]))}
    box = Box(index=0, offset=(), extent=())
    empty = Frame(stream="", iteration=0, time_s=0.0, dt_s=0.0, box=box, arrays={}, units=units)
    for key in (key for key in data if key.endswith("_power")):
        flows = data[key.replace("_power", "_ux_quantiles")]
        for power, flow in zip(data[key], flows, strict=True):
            yield replace(empty, arrays={RECORD: power}), flow


def _finished_run(folder: Path, overrides: Sequence[str]) -> Path:
    summary = folder / "summary.json"
    if not (summary.exists() and json.loads(summary.read_text())["status"] == "ended"):
        run_example(offline.EXAMPLE, folder, [*overrides, "--inline"])
    return folder


def run(*, quick: bool, data: Path | None = None) -> list[dict[str, Any]]:
    """Return the medians of three runs, or the scores of one short run."""
    size = QUICK if quick else FULL
    root = KEPT / "quick" if quick else KEPT
    pairs = next(data.rglob("pairs.npz"), None) if data else None
    if data and pairs is None:
        raise ConfigError(f"{data} contains no pairs.npz.")
    runs = []
    unseen: list[Sample] = []
    for seed in size.seeds:
        overrides = [*size.overrides, f"seed={seed}"]
        folder = _finished_run(root / f"example/seed-{seed}", overrides)
        unseen = unseen or unseen_samples(offline.EXAMPLE, folder, size.unseen_members)
        scores = score_run(folder, unseen)
        if pairs is not None:
            matched = _finished_run(root / f"matched/seed-{seed}", [*overrides, *MATCHED])
            scores |= scores_on_picongpu(folder, pairs, "example")
            scores |= scores_on_picongpu(matched, pairs, "matched")
        runs.append(scores)
    rows = median_rows(runs)
    show(f"khi-3d on {len(unseen)} boxes of unseen simulations", rows, digits=4)
    return rows
