"""Accuracy and duration of the run that `billow init` prints.

    billow bench first_run

It runs three times on Ray, with other seeds each time, and in turn with the example
khi-autoencoder. Each starts with an empty cache of kernels, as on a new machine. A further run of
each seed has a corrupt learner. The models are scored on two further simulations and, as a single
box can decide that score, on twenty. The runs are kept in runs/bench-first-run/.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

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
CORRUPT_LEARNER = "learners.attacks.1.use=learners.attacks:SignFlip"
SEEDS = (0, 1, 2)  # the first is the default


def cold_run_s(example: Path, folder: Path, seed: int) -> float:
    """Return the duration of a run that has to compile its kernels."""
    with (
        tempfile.TemporaryDirectory(prefix="billow-kernels-") as empty,
        mock.patch.dict(os.environ, NUMBA_CACHE_DIR=empty),
    ):
        return run_example(example, folder, [f"seed={seed}"])


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three runs, or the scores of one."""
    run_example(EXAMPLE, KEPT / "untimed", ["limits.max_steps=1"])
    unseen = unseen_samples(EXAMPLE, KEPT / "untimed", members=2)
    many = unseen_samples(EXAMPLE, KEPT / "untimed", members=4 if quick else 20)
    runs = []
    for seed in SEEDS[:1] if quick else SEEDS:
        folder, attacked = KEPT / f"seed-{seed}", KEPT / f"corrupt-{seed}"
        peer_s = cold_run_s(PEER, KEPT / "peer", seed)
        own_s = cold_run_s(EXAMPLE, folder, seed)
        warm_s = run_example(EXAMPLE, attacked, [f"seed={seed}", CORRUPT_LEARNER])
        scores = flow_scores(folder, unseen)
        for name, trained in {f"{len(many)} boxes": folder, "corrupt learner": attacked}.items():
            scores |= {f"{name}: {title}": one for title, one in flow_scores(trained, many).items()}
        scores["seconds with an empty cache"] = Score(own_s, peer_s)
        scores["seconds with compiled kernels and a corrupt learner"] = Score(warm_s)
        runs.append(scores)
    rows = median_rows(runs)
    show(f"the first run, on {len(unseen)} boxes of unseen simulations", rows, digits=4)
    return rows
