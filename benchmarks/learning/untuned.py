"""The untuned config of `billow init --from`, against an offline script with a tuned rate.

Both train the same network with the same batch size and steps. An error is the geometric mean of
`Data.errors_by_phase`. The script gets the rate that turns out best on the unseen runs. The
settings that `init` writes were chosen on the seeds 0 to 5.
"""

from __future__ import annotations

import json
import math
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import yaml
from torch import Tensor

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row, show, timed
from benchmarks.learning import untuned_script
from benchmarks.learning.untuned_script import Script
from benchmarks.learning.untuned_tasks import EDGES, TASKS, Data, Model, simulate
from workflow.state.checkpoint import list_checkpoints
from workflow.system.processes import PYTHON

SEEDS = (11, 12, 13)
SMALL = {"width": 32, "reach": 3}  # one gated layer, which is trained on single steps
FULL_TASKS = ("growth", "decay", "ensemble", "shear")  # also with all that `init` writes
RATES, SMALL_RATES = (0.003, 0.01, 0.03), (0.01, 0.03, 0.1)  # that the script tries with AdamW
SOAP_FACTOR = 3  # on those, as Soap lowers the rate of wide layers
ROLLOUT = 8  # steps

Score = Callable[[Model], float]


class Comparison(NamedTuple):
    """One seed's figure for Billow, and the script's for each learning rate."""

    case: str
    unit: str
    peer: str
    ours: float
    theirs: dict[float, float]


class Streamed:
    """The config that `init` writes for a task or for other `data`, in a folder of its own."""

    def __init__(
        self, folder: Path, task: str, seed: int, *, full: bool, data: Data | None = None
    ) -> None:
        self.data = data or simulate(task, seed)
        self._folder = folder
        self._task = task
        text = call([*PYTHON, "-m", "billow", "init", "--from", *self.data.write(folder)])
        self.config = yaml.safe_load(text) | {"seed": seed}
        self.config["learners"]["keep_checkpoints"] = 99
        self.config["learners"]["threads"] = 1  # as the script has
        if not (full or self.data.is_steady):
            self.config["learners"]["model"]["network"] |= SMALL
        for stage in () if full else self.config["transforms"]["chain"]:
            stage.pop("unroll", None)

    def run(self, *overrides: str) -> Any:
        """Run the config inline, in a new folder."""
        out = Path(tempfile.mkdtemp(dir=self._folder), "run")
        return billow.run(self.config, *overrides, inline=True, out=out)

    def train(self, max_steps: int | None = None) -> tuple[Path, Script]:
        """Return the run folder, and the script that does the same amount of work."""
        config = self.config
        network = config["learners"]["model"]["network"]
        run = self.run(f"limits.max_steps={json.dumps(max_steps)}")
        return run.folder, Script(
            task=self._task,
            seed=config["seed"],
            steps=run.summary["training_steps"],
            batch_size=config["replay"]["batch_size"] * config["learners"]["count"],
            unroll=max(stage.get("unroll", 1) for stage in config["transforms"]["chain"]),
            size={key: network[key] for key in SMALL if key in network},
            periodic=network.get("periodic", False),
        )

    @property
    def steps_after_end(self) -> int:
        return int(self.config["limits"]["steps_after_end"])

    def job_s(self, max_steps: int) -> float:
        """Return the wall time of a process that takes so many steps and saves its model."""
        file = self._folder / "config.yaml"
        file.write_text(yaml.safe_dump(self.config))
        command = [*PYTHON, "-m", "billow", "run", file, f"limits.max_steps={max_steps}"]
        return _process_s([*command, "--inline", "--out", self._folder / "timed"])

    def load(self, path: Path) -> Model:
        """Return the model of a run or a checkpoint."""
        model = billow.load_model(path)

        def predict(inputs: Tensor) -> Tensor:
            arrays = {"input": inputs}
            if self.data.is_steady:
                arrays |= {"positions": inputs[:, :2], "edges": EDGES.expand(len(inputs), -1, -1)}
            return torch.tensor(model.predict({k: v.numpy() for k, v in arrays.items()})["target"])

        return predict


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three seeds, or the first comparison of one task and seed."""
    torch.set_num_threads(1)
    cases = [(task, False) for task in TASKS] + [(task, True) for task in FULL_TASKS]
    found = defaultdict(list)
    for task, full in [("ensemble", False)] if quick else cases:
        for seed in SEEDS[: 1 if quick else None]:
            with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
                for one in compare(Streamed(Path(place), task, seed, full=full), full or quick):
                    case = f"{task}{', full size' if full else ''}: {one.case}"
                    print(f"{case}, seed {seed}: {one.ours:.4g}; {one.peer} {one.theirs}")
                    found[case, one.peer].append(one)
    rows = [median_row(case, seeds) for (case, _), seeds in found.items()]
    show("Untuned streaming against tuned offline training", rows, 4)
    return rows


def compare(streamed: Streamed, only_errors: bool) -> Iterator[Comparison]:
    """Compare the final models, and unless `only_errors`, all else."""
    data = streamed.data
    folder, script = streamed.train()
    model = streamed.load(folder)
    error = partial(_error, data, 3)
    scores: dict[str, Score] = {"error": error, "VRMSE": data.vrmse}
    if not data.is_steady:
        scores[f"VRMSE after {ROLLOUT} steps"] = partial(data.vrmse, steps=ROLLOUT)
    plain = _trained(script)
    for name, score in scores.items():
        yield _compared(name, score, model, "AdamW", plain)
    if only_errors:
        return

    same = _trained(replace(script, like_billow=True))
    yield _compared("error", error, model, "the same optimizer and loss", same)

    for thirds in (1, 2):
        steps = (script.steps - streamed.steps_after_end) * thirds // 3
        stopped, shorter = streamed.train(steps)
        so_far = _trained(replace(shorter, share=thirds / 3))
        seen = partial(_error, data, thirds if len(data.seen) == 1 else 3)
        yield _compared(f"error after {thirds}/3", seen, streamed.load(stopped), "AdamW", so_far)

    best = min(plain, key=lambda lr: error(plain[lr]))
    steps = first_step_within(folder, lambda path: error(streamed.load(path)), error(plain[best]))
    settings = json.dumps(asdict(replace(script, lr=best)))
    theirs_s = _process_s([*PYTHON, "-m", untuned_script.__name__, settings])
    ours_s = streamed.job_s(steps) if steps else math.inf
    yield Comparison("whole job to the script's error", "s", "AdamW", ours_s, {0.0: theirs_s})


def first_step_within(folder: Path, error: Callable[[Path], float], bound: float) -> int | None:
    """Return the step of a run's first checkpoint whose error is at most the bound, if any."""
    reached = (path for path in reversed(list_checkpoints(folder)) if error(path) <= bound)
    return next((int(path.name.removeprefix("step-")) for path in reached), None)


def median_row(case: str, seeds: Sequence[Comparison]) -> dict[str, Any]:
    """Return the seed with the median ratio, at the rate that is best for the script."""
    rate = min(seeds[0].theirs, key=lambda lr: statistics.median(s.theirs[lr] for s in seeds))
    middle = sorted(seeds, key=lambda seed: seed.ours / seed.theirs[rate])[len(seeds) // 2]
    peer = f"{middle.peer} at {rate}" if rate else middle.peer
    return row(case, middle.unit, middle.ours, peer, middle.theirs[rate])


def _error(data: Data, phases: int, model: Model) -> float:
    return statistics.geometric_mean(data.errors_by_phase(model)[:phases])


def _trained(script: Script) -> dict[float, Model]:
    rates: Sequence[float] = SMALL_RATES if script.size == SMALL else RATES
    if script.like_billow:
        rates = [round(SOAP_FACTOR * lr, 3) for lr in rates]
    return {lr: replace(script, lr=lr).train() for lr in rates}


def _compared(
    case: str, score: Score, model: Model, peer: str, scripts: dict[float, Model]
) -> Comparison:
    theirs = {lr: score(script) for lr, script in scripts.items()}
    finite = {lr: value if math.isfinite(value) else math.inf for lr, value in theirs.items()}
    return Comparison(case, "", peer, score(model), finite)


def _process_s(command: Sequence[str | Path]) -> float:
    def work() -> None:
        call(["env", "OMP_NUM_THREADS=1", *command])

    return timed(work)
