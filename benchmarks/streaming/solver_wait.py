"""How much longer a solver takes with Billow than when it writes BP5 files, in the same run.

The solver is plain ADIOS2 with the manual's stream settings. It and the network sleep in place of
their work, so they do not compete for the cores. Its time runs from its opened stream to its exit.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor, nn

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from benchmarks.streaming import rank_writer
from workflow.system.processes import PYTHON

BATCH = 8
CALLBACK_S = 10.0
BUDGET = "replay.stall_budget=0.05"
BEST = ("validation.keep_best=true", "learners.checkpoint_every=50", "learners.count=1")


class Case(NamedTuple):
    outputs: int
    step_s: float
    ranks: int = 1
    overrides: tuple[str, ...] = ()


CASES = {
    "fast training": Case(150, 0.1),
    "slow training": Case(80, 0.75),
    "budget and keep_best": Case(180, 0.3, 64, (BUDGET, *BEST, "replay.batches_per_sample=0.06")),
    "budget and callback": Case(140, 0.3, 1, (BUDGET, f'callbacks=[{{use: "{__name__}:pause"}}]')),
}


class SleepingNetwork(nn.Conv2d):
    """Takes `step_s` for a batch in training, and a third of that in validation."""

    def __init__(self, step_s: float) -> None:
        super().__init__(1, 1, 1)
        self._sample_s = step_s / BATCH

    def forward(self, input: Tensor) -> Tensor:
        time.sleep(self._sample_s * len(input) / (1 if self.training else 3))
        return super().forward(input)


def pause(model: object, samples: object, step: int) -> None:
    """A slow callback."""
    time.sleep(CALLBACK_S)


def config(case: Case) -> dict[str, Any]:
    network = {"use": f"{__name__}:SleepingNetwork", "step_s": case.step_s}
    return {
        "source": {"contact": f"{rank_writer.STREAM}.sst"},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batch_size": BATCH},
        "learners": {
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.003},
        },
    }


def measure(name: str, case: Case) -> dict[str, Any]:
    """Return the row of one round, with the share of waiting that the run has reported."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="billow-bench-")))
        (folder / "config.yaml").write_text(json.dumps(config(case)))
        solvers = []
        for engine in ("SST", "BP5"):
            words = rank_writer.command("slow", case.ranks, case.outputs, engine)
            solver = subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE)
            stack.callback(solver.kill)
            solvers.append(solver)
        words = ["-m", "billow", "run", "config.yaml", *case.overrides, "--out=run"]
        call([*PYTHON, *words], folder=folder)
        streamed_s, stored_s = (float(solver.communicate()[0]) for solver in solvers)
        reported = billow.load_run(folder / "run").summary["simulation_wait"]
    print(f"{name}: {streamed_s / stored_s:.3f} times as long; reported {reported}", flush=True)
    return row(name, "s", streamed_s, "BP5 file", stored_s) | {"reported": reported}


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the round with the median ratio of three for each case, or one short round."""
    rows = []
    for name, case in ({"fast training": Case(20, 0.1)} if quick else CASES).items():
        rounds = [measure(name, case) for _ in range(1 if quick else 3)]
        rows.append(sorted(rounds, key=lambda one: one["ratio"])[len(rounds) // 2])
    show("The solver's time", rows, 1)
    return rows
