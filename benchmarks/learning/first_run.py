"""Accuracy and duration of the run that `billow init` prints.

    billow bench first_run

It runs three times on Ray, with other seeds each time, and in turn with the example
khi-autoencoder. A first, untimed run of each compiles the solver. The models are scored on two
further simulations and, as a single box can decide that score, on twenty. The runs are kept in
runs/bench-first-run/.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from benchmarks.common.rows import show
from benchmarks.learning.inversion_runs import (
    Score,
    flow_scores,
    median_rows,
    run_example,
    unseen_samples,
)
from workflow.config.examples import EXAMPLES_FOLDER

KEPT = Path("runs") / "bench-first-run"
EXAMPLE = EXAMPLES_FOLDER / "first-run.yaml"
PEER = EXAMPLES_FOLDER / "khi-autoencoder.yaml"
SEEDS = (0, 1, 2)  # the first is the default


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three runs, or the scores of one."""
    for example in (PEER, EXAMPLE):
        run_example(example, KEPT / "untimed", ["limits.max_steps=1"])
    unseen = unseen_samples(EXAMPLE, KEPT / "untimed", members=2)
    many = unseen_samples(EXAMPLE, KEPT / "untimed", members=4 if quick else 20)
    runs = []
    for seed in SEEDS[:1] if quick else SEEDS:
        folder = KEPT / f"seed-{seed}"
        peer_s = run_example(PEER, KEPT / "peer", [f"seed={seed}"])
        own_s = run_example(EXAMPLE, folder, [f"seed={seed}"])
        durations = {
            "duration in seconds": Score(own_s, peer_s),
            "duration over that of khi-autoencoder": Score(own_s / peer_s),
        }
        on_many = {
            f"{len(many)} boxes: {title}": one for title, one in flow_scores(folder, many).items()
        }
        runs.append(flow_scores(folder, unseen) | on_many | durations)
    rows = median_rows(runs)
    show(f"the first run, on {len(unseen)} boxes of unseen simulations", rows, digits=4)
    return rows
