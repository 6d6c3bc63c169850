"""CPU time of the driver per stored box and per training step, in runs on Ray.

One run has many boxes and few steps, and the other the reverse. The two costs are fitted to the
driver's CPU time from the first step to the last, without start-up and the final checkpoint.
"""

from __future__ import annotations

import json
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import billow
from benchmarks.common.rows import row, show
from benchmarks.streaming.large_fields import config
from workflow.driver.folder import make_run_folder
from workflow.driver.launch import load_plan
from workflow.driver.run import Run

BOXES, GRID = 32, (1024, 1024)  # 128 KiB each


def measure(folder: Path, name: str, *overrides: str) -> list[float]:
    """Return the boxes, steps and CPU seconds of a run after its first step."""
    marks: list[tuple[int, int, float]] = []

    def mark() -> None:
        if run.training.steps:
            marks.append(
                (run.ingest.in_flight.outcomes.received, run.training.steps, time.process_time())
            )

    tiles = f"source.tiles={{y: {BOXES}}}"
    plan = load_plan(folder / "c.yaml", tiles, "learners.count=2", *overrides)
    run = Run(plan, make_run_folder(folder / name, name), inline=False, on_turn=mark)
    assert run.go()["status"] != "failed"
    return [last - first for first, last in zip(marks[0], marks[-1], strict=True)]


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the driver's CPU time per box and per step."""
    outputs, steps = (40, 300) if quick else (120, 1500)
    with tempfile.TemporaryDirectory() as name:
        folder, field = Path(name), np.random.default_rng(0).standard_normal(GRID, np.float32)
        with billow.Writer(folder / "data.bp5") as writer:
            for i in range(outputs):
                writer.write(i, {"u": field})
        (folder / "c.yaml").write_text(json.dumps(config(f"{folder}/data.bp5")))
        many_steps = "replay.batches_per_sample=20", f"limits.max_steps={steps}"
        counts = np.array([measure(folder, "boxes"), measure(folder, "steps", *many_steps)])
    per_box, per_step = 1e3 * np.linalg.solve(counts[:, :2], counts[:, 2])
    rows = [row("per box", "ms", per_box), row("per step of 2 learners", "ms", per_step)]
    show("Driver CPU time", rows, 2)
    return rows
