"""Kuramoto-Sivashinsky: Billow against an offline script, with the same data, network and steps.

Each job is a process of its own, from the first import to the saved weights; see `ks_case`. Errors
are VRMSE on unseen trajectories. The learning rates were chosen with the offline job, on other
training and test seeds.
"""

from __future__ import annotations

import json
import math
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

import billow
from benchmarks.common.rows import row, show
from benchmarks.learning import ks_case
from benchmarks.learning.untuned import first_step_within
from workflow.data.types import Array
from workflow.system.processes import PYTHON, python_environment

RATES = {1: 0.02, 4: 0.02}  # by unrolled steps
SEEDS, TEST_SEEDS, HORIZON, REPORTED = range(1, 4), range(1000, 1032), 100, (10, 30)
CHECKED_EVERY = 100  # steps between the untuned models that are compared with the script's

Step = Callable[[Array], Array]


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three seeds, or one seed of single-step training."""
    torch.set_num_threads(1)
    test, rows = ks_case.simulate(TEST_SEEDS, HORIZON + 1), []
    for unroll in (1,) if quick else RATES:
        results = defaultdict(list)
        for seed in SEEDS[: 1 if quick else None]:
            for job, found in compare(seed, unroll, test).items():
                results[job].append(found)
                print(f"unroll {unroll}, seed {seed}, {job}: {np.round(found, 4)}", flush=True)
        medians = {job: np.median(found, axis=0).tolist() for job, found in results.items()}
        names = ["error, 1 step", *(f"error, {n} steps" for n in REPORTED)]
        for job, time_name in (("billow", "whole job"), ("untuned", "job to the script's error")):
            for i, name in enumerate([*names, time_name]):
                unit = "s" if name == time_name else "VRMSE"
                case = f"unroll {unroll}, {job}: {name}"
                rows.append(row(case, unit, medians[job][i], "offline", medians["offline"][i]))
        for job, seeds in results.items():
            blown = sum(found[-1] for found in seeds)
            rows.append(row(f"unroll {unroll}, {job}: blown up", "rollouts", blown))
    show("Kuramoto-Sivashinsky", rows, 4)
    return rows


def compare(seed: int, unroll: int, test: Array) -> dict[str, list[float]]:
    """Return each job's errors, its wall time, and how many of its rollouts blew up."""
    settings = {"seed": seed, "unroll": unroll, "lr": RATES[unroll]}
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
        folder, weights = Path(place, "run"), Path(place, "offline.pt")
        ours_s = _timed("billow", out=str(folder), **settings)
        summary = billow.load_run(folder).summary
        if summary["training_steps"] != ks_case.STEPS:
            raise RuntimeError(f"The run took {summary['training_steps']} steps.")
        members = [m["seed"] for m in summary["ensemble"]["members"] if not m["held_out"]]
        theirs_s = _timed("offline", out=str(weights), members=members, **settings)
        *ours, blown = errors(billow_model(folder), test)
        *theirs, also_blown = errors(offline_model(weights), test)
        untuned = run_untuned(Path(place), seed, unroll, test, bound=theirs[0])
    return {
        "billow": [*ours, ours_s, blown],
        "untuned": untuned,
        "offline": [*theirs, theirs_s, also_blown],
    }


def run_untuned(place: Path, seed: int, unroll: int, test: Array, *, bound: float) -> list[float]:
    """Like one job of `compare`. The time is that of a job that stops at a one-step error."""
    folder = place / "untuned"
    ks_case.untuned(str(folder), seed, unroll, ks_case.STEPS, CHECKED_EVERY)
    *found, blown = errors(billow_model(folder), test)
    steps = first_step_within(folder, lambda path: errors(billow_model(path), test)[0], bound)
    if steps is None:
        return [*found, math.inf, blown]
    settings = {"seed": seed, "unroll": unroll, "steps": steps, "checkpoint_every": steps}
    return [*found, _timed("untuned", out=str(place / "timed"), **settings), blown]


def billow_model(path: Path) -> Step:
    """Load a run folder or a checkpoint."""
    model = billow.load_model(path, trust="benchmarks")
    return lambda u: model.predict({"input": u})["target"]


def offline_model(weights: Path) -> Step:
    """Load the result of the offline job."""
    saved, network = torch.load(weights), ks_case.Network().requires_grad_(False)
    network.load_state_dict(saved["weights"])
    mean, std = saved["mean"], saved["std"]
    return lambda u: np.asarray(network((torch.tensor(u) - mean) / std) * std + mean)


@np.errstate(all="ignore")
def errors(step: Step, test: Array) -> list[float]:
    """Return the one-step error, those of rollouts, and how many leave twice the true range."""

    def vrmse(found: Array, truth: Array) -> float:
        error = np.sqrt(np.square(found - truth, dtype=np.float64).mean(-1)) / truth.std(-1)
        return float(np.nan_to_num(error, nan=np.inf).mean())

    before, after = (a.reshape(-1, *test.shape[2:]) for a in (test[:, :-1], test[:, 1:]))
    results, u = [vrmse(step(before), after)], test[:, 0]
    for n in range(1, HORIZON + 1):
        u = step(u)
        results += [vrmse(u, test[:, n])] if n in REPORTED else []
    return [*results, float((~(np.abs(u).max(axis=(1, 2)) < 2 * np.abs(test).max())).sum())]


def _timed(job: str, **settings: Any) -> float:
    command = [*PYTHON, "-m", ks_case.__name__, job, json.dumps(settings)]
    began = time.perf_counter()
    subprocess.run(command, check=True, env={**python_environment(), "OMP_NUM_THREADS": "1"})
    return time.perf_counter() - began
