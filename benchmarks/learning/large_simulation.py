"""Whole studies of one large simulation, with the config that `billow init` writes for 8 outputs.

    billow bench large_simulation

Each streams over SST into a run on Ray, and is scored on outputs that follow the stream's end.
Memory is the peak of a command and its children, above that of importing PyTorch and Billow.
"""

from __future__ import annotations

import itertools
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row, show, timed
from benchmarks.learning.large_case import KINDS
from benchmarks.training.whole_job import step_ms, update_times
from workflow.data.types import Array
from workflow.scoring.field_scores import vrmse
from workflow.system.processes import python_environment

BILLOW = [sys.executable, "-m", "billow"]
SOLVER = [sys.executable, "-m", "benchmarks.learning.large_case"]
SAMPLE, FUTURE, LONGEST = 8, 30, 150
FEW_STEPS = "limits.steps_after_end=2", "replay.batches_per_sample=0.02"
ROLL_OUT = """
import billow, sys
from benchmarks.learning.large_case import pattern
billow.load_model("run").rollout(next(pattern(int(sys.argv[1]), 3))[None], 1)
"""
Rows = list[dict[str, Any]]


@dataclass(frozen=True)
class Study:
    """A folder with a sample of one of the `KINDS`, and its generated config."""

    kind: str
    cells: int
    axes: int
    folder: Path

    def solver(self, *parts: str) -> list[str]:
        return [*SOLVER, self.kind, str(self.cells), str(self.axes), *parts]

    def train(self, outputs: int, *overrides: str) -> dict[str, Any]:
        """Run the config beside the solver, and return the summary."""
        solver = self.solver(f"live.sst:{outputs}")
        with subprocess.Popen(solver, cwd=self.folder, env=python_environment()) as process:
            try:
                run = ["run", "large.yaml", "source.contact=live.sst", *overrides, "--out", "run"]
                call([*BILLOW, *run], folder=self.folder)
            finally:
                process.kill()
        return dict(json.loads((self.folder / "run/summary.json").read_text()))

    def future(self, first: int, count: int) -> Array:
        outputs = KINDS[self.kind](self.cells, self.axes)
        return np.array([*itertools.islice(outputs, first, first + count)])

    def peak_bytes(self, command: Sequence[str]) -> int:
        """Run a command, and return the most memory that it and its children have held."""
        options: dict[str, Any] = {"cwd": self.folder, "env": python_environment()}
        child = psutil.Popen(command, stdout=subprocess.DEVNULL, **options)
        peak = 0
        while child.poll() is None:
            with suppress(psutil.Error):
                tree = [child, *child.children(recursive=True)]
                peak = max(peak, sum(one.memory_info().rss for one in tree))
            time.sleep(0.02)
        if child.returncode:
            raise RuntimeError(f"{' '.join(command)} exited with code {child.returncode}.")
        return peak


def with_fold(config: str) -> str:
    """Return a config of `init` with the folded network that it offers, if it offers one."""
    return re.sub(r"^    network: .*\n.*\n    # (network: )", r"    \1", config, flags=re.MULTILINE)


@contextmanager
def study(kind: str, cells: int, axes: int) -> Iterator[Study]:
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name:
        found = Study(kind, cells, axes, Path(name))
        call(found.solver(f"sample.bp5:{SAMPLE}"), folder=found.folder)
        config = call([*BILLOW, "init", "--from", "sample.bp5"], folder=found.folder)
        (found.folder / "large.yaml").write_text(with_fold(config))
        yield found


def accuracy(kind: str, cells: int, outputs: int, *overrides: str) -> Rows:
    """Roll the model out on the whole grid, and compare it with persistence."""
    with study(kind, cells, 2) as own:
        summary = own.train(outputs, *overrides)
        truth = own.future(outputs, FUTURE + 1)
        predicted = billow.load_model(own.folder / "run").rollout(truth[:1], LONGEST)[0]
    errors = [float(vrmse(guess, truth[-1]).mean()) for guess in (predicted[FUTURE - 1], truth[0])]
    drift = abs((predicted[FUTURE - 1, 0] - truth[-1, 0]).mean(dtype=float)) / truth[-1, 0].std()
    low, high = (extreme(truth, axis=(0, 2, 3)) for extreme in (np.min, np.max))
    is_inside = (predicted.min(axis=(2, 3)) > 2 * low - high) & (
        predicted.max(axis=(2, 3)) < 2 * high - low
    )
    in_range = int(np.logical_and.accumulate(is_inside.all(axis=1)).sum())
    return [
        row(f"{kind}: step {FUTURE}", "VRMSE", errors[0], "persistence", errors[1]),
        row(f"{kind}: drift of the mass", "millionths of its spread", 1e6 * float(drift)),
        row(f"{kind}: in range, of {LONGEST}", "steps", in_range),
        row(f"{kind}: compared by the verdict", "steps", summary["rollout"]["compared_steps"]),
        row(f"{kind}: the run", "s", summary["wall_s"]),
    ]


def honesty(outputs: int) -> Rows:
    """Compare the reported error with that of the next ten outputs. Every step is taken."""
    with study("steepening", 1024, 1) as own:
        summary = own.train(outputs, "replay.stall_budget=null", "validation.every=24")
        truth = own.future(outputs - 1, 11)
        predicted = billow.load_model(own.folder / "run")(truth[:-1])
    error = float(np.mean([*map(vrmse, predicted, truth[1:])]))
    held_out = [summary["baselines"], *summary["other_scores"]][-1]["value"]
    reported = summary["baselines"]["value"]
    case = "steepening: true over reported error"
    return [row(case, "ratio", error / reported, "held-out outputs", error / held_out)]


def compiled(cells: int, steps: int) -> Rows:
    """Time the steps on the sample with and without `learners.compile`, from an empty cache."""
    settings = "learners.threads=1", f"limits.max_steps={steps}", f"limits.steps_before_end={steps}"
    steps_ms, runs_s = [], []
    with study("walls", cells, 2) as own:
        cache = f"TORCHINDUCTOR_CACHE_DIR={own.folder / 'cache'}"
        for setting in ("learners.compile=true", "learners.compile=false"):
            run = ["env", cache, *BILLOW, "run", "large.yaml", *settings, setting]
            out = own.folder / setting
            runs_s.append(timed(partial(call, [*run, "--out", str(out)], folder=own.folder)))
            steps_ms.append(step_ms(update_times(out)))
    return [
        row("compiled: a step", "ms", steps_ms[0], "eager", steps_ms[1]),
        row(f"compiled: a run of {steps} steps", "s", runs_s[0], "eager", runs_s[1]),
    ]


def disk(cells: int, outputs: int) -> Rows:
    """Count what checkpoints write, with a small reservoir and an almost free network."""
    network = '{use: "torch.nn:Conv3d", in_channels: 4, out_channels: 4, kernel_size: 1}'
    settings = [f"learners.model.network={network}", "replay.reservoir=8"]
    settings += ["replay.augment.0.size=8", "replay.stall_budget=null"]
    shares = []
    for more in ([], ["replay.checkpoint_budget=null"]):
        with study("pattern", cells, 3) as own:
            summary = own.train(outputs, *settings, "learners.checkpoint_every=200", *more)
        shares.append(outputs * summary["checkpoint_bytes"] / summary["bytes"]["offered"])
    return [row(f"written of {outputs} outputs", "outputs", shares[0], "no budget", shares[1])]


def memory(cells: int) -> Rows:
    """Return the peak of each command, in outputs."""
    commands = {
        "init": [*BILLOW, "init", "--from", "sample.bp5"],
        "check": [*BILLOW, "check", "large.yaml"],
        "rollout": [sys.executable, "-c", ROLL_OUT, str(cells)],
        "evaluate": [*BILLOW, "evaluate", "run", "--on", "later.bp5", "--out", "scores"],
        "infer": [*BILLOW, "infer", "run", "--on", "later.bp5", "--out", "predicted.bp5"],
    }
    with study("pattern", cells, 3) as own:
        own.train(20, *FEW_STEPS)
        call(own.solver("later.bp5:3"), folder=own.folder)
        imports = own.peak_bytes([sys.executable, "-c", "import billow; billow.load_model"])
        peaks = {name: own.peak_bytes(command) - imports for name, command in commands.items()}
    size_bytes = 4 * 4 * cells**3
    return [row(f"memory of {name}", "outputs", peak / size_bytes) for name, peak in peaks.items()]


def run(quick: bool = False) -> Rows:
    """Return the accuracy in 2-D, the error of the reported score, and the costs in 3-D."""
    if quick:
        rows = accuracy("walls", 264, 40, "limits.steps_after_end=20")
    else:
        rows = accuracy("periodic", 320, 150) + accuracy("walls", 320, 150)
        rows += compiled(320, 600) + honesty(100) + disk(64, 160) + memory(128)
    show("One large simulation", rows, 3)
    return rows
