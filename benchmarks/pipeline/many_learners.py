"""What a training step costs the driver and a node, with hundreds of simulated learners.

Each node has one reader and several learners; see `simulated_nodes`. An output has small boxes, and
calls for four steps. The times are those of all threads of a process, over the steps from one
checkpoint to the next, with their validations.

A process also uses CPU time while it only waits. Where steps are stretched, the learners are held
after the last round to measure that rate, and the cost of the added time is subtracted.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil

import billow
from benchmarks.common.rows import row, show
from benchmarks.pipeline.simulated_nodes import STEP_S, SimulatedNodes
from workflow.data.types import Array
from workflow.driver.folder import make_run_folder
from workflow.driver.launch import load_plan
from workflow.driver.run import Run
from workflow.runtime.executor import Executor

BATCH = 8
ROUND = 200  # steps from one checkpoint to the next; the first round is not measured
STEPS_PER_OUTPUT = 4
PAUSES, PAUSE_S = 4, 8.0  # in which waiting is measured; the first lets the data path fill up
NODE_PROCESSES = ("transform", "window", "shard")
PER_BOX = {"use": f"{__name__}:sample", "records": ["u"], "outputs": ["input", "target"]}
RECOMMENDED = {"rule": "mixed_trimmed_mean", "max_byzantine": 1, "momentum": 0.8}
WINDOWS = {"use": "transforms.fields:NextStep", "records": ["u"]}


@dataclass(frozen=True)
class Case:
    """The size of a cluster. `learners` and `boxes` are those of one node.

    With `paced_as`, steps are stretched as with so many nodes, which tests the subtraction.
    """

    nodes: int
    learners: int = 8
    boxes: int = 8
    windows: bool = False
    paced_as: int = 0
    robust: bool = False  # whether the rule is the recommended one, instead of the mean

    def __str__(self) -> str:
        size = f"{self.nodes} nodes of {self.learners} learners and {self.boxes} boxes"
        if self.paced_as:
            size += f", paced as {self.paced_as}"
        return f"{size}, time windows" if self.windows else size


CASES = (
    Case(8),
    Case(50),
    Case(8, paced_as=50),
    Case(8, learners=16, boxes=16),
    Case(8, boxes=16),
    Case(8, windows=True),
    Case(50, windows=True),
    Case(8, boxes=16, windows=True),
)


def sample(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Make a sample of one box."""
    return {"input": arrays["u"][None], "target": arrays["u"][None] + 1}


class Reading(NamedTuple):
    """The `totals` at one time."""

    at_s: float
    totals: Mapping[str, float]


class Measured(BaseException):
    """Ends the run after the last measured step."""


class MeasuredRun(Run):
    case: Case

    def _make_executor(self) -> Executor:
        case = self.case
        boxes = (case.paced_as or case.nodes) * case.boxes
        self.cluster = SimulatedNodes(case.nodes, boxes)
        return self.cluster


def config(contact: Path, case: Case) -> dict[str, Any]:
    network = {"use": "torch.nn:Conv2d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    return {
        "source": {"contact": str(contact), "tiles": {"y": case.nodes * case.boxes}},
        "transforms": {
            "count": case.nodes,
            "timeout_s": 600,
            "plasma_preview": False,
            "chain": [WINDOWS if case.windows else PER_BOX],
        },
        "replay": {
            "batch_size": BATCH,
            "batches_per_sample": STEPS_PER_OUTPUT * case.learners / case.boxes,
        },
        "learners": {
            "count": case.nodes * case.learners,
            "timeout_s": 600,
            "checkpoint_every": ROUND,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
        },
        "reducer": {"timeout_s": 600, **(RECOMMENDED if case.robust else {})},
        "cluster": {"scheme": "gloo_collective"},
        "diagnosis": {"enabled": False},
    }


def totals(run: MeasuredRun) -> dict[str, float]:
    """Return the CPU milliseconds by process, and the driver's calls and objects, so far."""
    times = {kind: psutil.Process(pid).cpu_times() for kind, pid in run.cluster.first_node.items()}
    actors = {kind: 1e3 * (cpu.user + cpu.system) for kind, cpu in times.items()}
    return {"driver": 1e3 * time.process_time(), **actors, **run.cluster.counts}


def per_step(marks: Mapping[int, Reading], pauses: Sequence[Reading]) -> dict[str, float]:
    """Return the median cost of a step between `marks`, if it took as long as it reports.

    Args:
        marks: By step.
        pauses: Readings while the run only waits; none if its steps are not stretched.
    """

    def growth(readings: Iterable[Reading], key: str) -> Array:
        return np.diff([reading.totals[key] for reading in readings])

    steps = np.diff([*marks])
    added_s = np.diff([mark.at_s for mark in marks.values()]) - STEP_S * steps
    paused_s = np.diff([pause.at_s for pause in pauses])
    costs = {}
    for key in marks[max(marks)].totals:
        per_s = np.median(growth(pauses, key) / paused_s) if pauses else 0.0
        costs[key] = float(np.median((growth(marks.values(), key) - per_s * added_s) / steps))
    return costs


def measure(case: Case, *, rounds: int) -> dict[str, float]:
    """Return the `totals` per step, as medians over consecutive rounds of one run."""
    last = (1 + rounds) * ROUND
    marks: dict[int, Reading] = {}  # by the step of a checkpoint
    pauses: list[Reading] = []

    def mark() -> None:
        step, now = run.training.steps, time.monotonic()  # a block ends at each checkpoint
        if last not in marks:
            if step and step % ROUND == 0 and step not in marks:
                marks[step] = Reading(now, totals(run))
        elif run.cluster.slowdown == 1 or len(pauses) > PAUSES:
            raise Measured
        elif step > last and (not pauses or now >= pauses[-1].at_s + PAUSE_S):
            run.cluster.hold_learners()  # after the checkpoint, so that a block is under way
            pauses.append(Reading(now, totals(run)))

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        rng = np.random.default_rng(0)
        with billow.Writer(folder / "data.bp5") as writer:
            for i in range((last + ROUND) // 2):
                shape = (4 * case.nodes * case.boxes, 4)
                writer.write(i, {"u": rng.standard_normal(shape, np.float32)})
        (folder / "c.yaml").write_text(json.dumps(config(folder / "data.bp5", case)))
        plan, place = load_plan(folder / "c.yaml"), make_run_folder(folder / "run", "")
        run = MeasuredRun(plan, place, inline=False, on_turn=mark)
        run.case = case
        try:
            reason = run.go()["reason"]
        except Measured:
            return per_step(marks, pauses[1:])
    raise RuntimeError(f"The run ended after {run.training.steps} steps: {reason}")


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the costs per step of each case."""
    rows = []
    for case in [Case(2)] if quick else CASES:
        costs = measure(case, rounds=1 if quick else 3)
        busiest = max(costs.keys() & NODE_PROCESSES, key=costs.__getitem__)
        rows += [
            row(f"{case}: driver", "ms", costs["driver"]),
            row(f"{case}: its calls", "", costs["calls"]),
            row(f"{case}: its objects", "", costs["objects"]),
            row(f"{case}: busiest process of a node ({busiest})", "ms", costs[busiest]),
        ]
    show("Cost per step", rows, 2)
    return rows
