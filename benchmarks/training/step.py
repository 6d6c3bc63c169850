"""The training step rate of a whole run, beside PyTorch DDP with the same model and batches.

    billow bench step

Billow runs its pipeline on the PIConGPU recording. DDP uses Gloo, fused Adam and tensors in memory.
Neither validates or writes checkpoints. All workers have one thread. A step time is the elapsed
time after the warm-up divided by the number of steps, so it includes the gaps between blocks.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from benchmarks.training.checks import cost_of_checks
from benchmarks.training.other_libraries import available, train
from workflow.averaging.schemes import GLOO_COLLECTIVE, SHARED_MEMORY
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.state.journal import read_journal


class Case(NamedTuple):
    name: str
    model: dict[str, Any]  # fields of PointCloudVAE
    steps: int


class Timing(NamedTuple):
    step_ms: float
    first_step_s: float  # since the command was started


SMALL = Case("67k parameters", {"points": 256, "features": 3}, 320)
LARGE = Case("3.7M parameters", SMALL.model | {"heads": [1280, 1280]}, 120)
WARM_UP = 20  # steps
BATCH_SIZE = 8


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Print and return the medians of 3 rounds, or one round of the two-learner cases."""
    rounds = [measure(quick=quick) for _ in range(1 if quick else 3)]
    rows = [
        sorted(same, key=lambda one: one["ratio"])[len(same) // 2]
        for same in zip(*rounds, strict=True)
    ]
    show("training step", rows, 1)
    return rows


def measure(*, quick: bool) -> list[dict[str, Any]]:
    counts = (2,) if quick else (2, 4)
    rows = [one for n in counts for case in (SMALL, LARGE) for one in against_ddp(case, n)]
    if not quick:
        rows += [
            compare(case) for compare in (median_rule, nan_attack, votes) for case in (SMALL, LARGE)
        ]
        rows += [
            cost_of_checks(case.name, case.model, scheme)
            for scheme in (SHARED_MEMORY, GLOO_COLLECTIVE)
            for case in (SMALL, LARGE)
        ]
    return [*rows, first_step()]


def against_ddp(case: Case, learners: int) -> list[dict[str, Any]]:
    """Compare with plain DDP and, if `--peer-python` has it, with that of torchft."""
    ours, theirs = billow(case, learners).step_ms, ddp(case, learners)
    name = f"mean, {case.name}, {learners} learners"
    rows = [row(name, "ms", ours, "DDP", theirs)]
    if available("torchft"):
        sizes = {"workers": learners, "steps": case.steps, "batch_size": BATCH_SIZE}
        trial = train("torchft", case.model, **sizes)
        rows.append(row(name, "ms", ours, trial.name, step_ms(trial.times)))
    return rows


def median_rule(case: Case) -> dict[str, Any]:
    robust, mean = billow(case, 5, "reducer.rule=median"), billow(case, 5)
    return row(f"median, {case.name}, 5 learners", "ms", robust.step_ms, "mean", mean.step_ms)


def nan_attack(case: Case) -> dict[str, Any]:
    attack = "learners.attacks={1: {use: 'learners.attacks:NotANumber'}}"
    attacked, clean = (billow(case, 5, "reducer.rule=median", *more) for more in ([attack], []))
    name = f"median, {case.name}, 1 of 5 learners sends NaN"
    return row(name, "ms", attacked.step_ms, "no attacker", clean.step_ms)


def votes(case: Case) -> dict[str, Any]:
    """Both runs compute six gradients per step: two three times each, or six different ones."""
    voted = billow(case, 6, "reducer.redundancy=3", "replay.micro_batches=2").step_ms
    plain = billow(case, 6).step_ms
    return row(f"votes, r = 3, {case.name}, 6 learners", "ms", voted, "mean", plain)


def first_step() -> dict[str, Any]:
    ours = billow(SMALL._replace(steps=WARM_UP + 2), 2).first_step_s
    began = time.time()
    bare = float(call([sys.executable, "-m", "benchmarks.training.baselines", "ray"])) - began
    return row("time to the first step, 2 learners", "s", ours, "Ray, one torch actor", bare)


def config(case: Case, learners: int) -> dict[str, Any]:
    species, never = {"species": "e_all"}, case.steps + 1
    return {
        "name": "step",
        "seed": 1,
        "source": {"contact": str(EXAMPLES_FOLDER / "data" / "picongpu_khi2d_growth.bp5")},
        "transforms": {
            "count": 1,
            "chain": [
                {"use": "transforms.subsample:Subsample", "particles": 256, **species},
                {"use": "transforms.phase_space:PhaseSpace", "change": "never", **species},
            ],
            "normaliser": {
                "use": "transforms.normalise:RunningNormaliser",
                "groups": {"particles": [[0, 1, 2]]},
            },
        },
        "validation": {"evaluate_every": never},
        "replay": {
            "recent": 2,
            "reservoir": 60,
            "batch_size": BATCH_SIZE,
            "batches_per_sample": 20 * learners,
        },
        "learners": {
            "count": learners,
            "model": {"use": "learners.autoencoder:PointCloudVAE", **case.model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.0003},
            "checkpoint_every": never,
        },
        "limits": {"max_steps": case.steps, "steps_after_end": case.steps},
    }


def billow(case: Case, learners: int, *overrides: str) -> Timing:
    with tempfile.TemporaryDirectory() as place:
        file, out = Path(place, "step.yaml"), Path(place, "run")
        file.write_text(json.dumps(config(case, learners)))
        began = time.time()
        call([sys.executable, "-m", "billow", "run", file, *overrides, "--out", out])
        times = [e["t"] for e in read_journal(out) if e["event"] == "reduce/update"]
    return Timing(step_ms(times), times[0] - began)


def ddp(case: Case, workers: int) -> float:
    given = json.dumps([case.model, workers, case.steps, BATCH_SIZE])
    output = call([sys.executable, "-m", "benchmarks.training.baselines", "ddp", given])
    return step_ms(json.loads(output.splitlines()[-1]))


def step_ms(times: Sequence[float]) -> float:
    """Return the mean step time after the warm-up, from the times at which steps ended."""
    return 1e3 * (times[-1] - times[WARM_UP]) / (len(times) - 1 - WARM_UP)
