"""Error against time, of the models of `billow init` and of the solver at several resolutions.

    billow bench worth

A model trains on the file of one simulation, with the unedited config for each `--stride`. Every
method then continues three other simulations on one thread, and the medians are reported. A coarse
solver's start and result are resampled by their Fourier series, which is not timed.
The flow `mixture` needs `pip install fipy`, and the quick form leaves it out. Nor does it have the
costly local steps of `benchmarks.learning.worth_local`.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from scipy import signal
from threadpoolctl import threadpool_limits

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row
from benchmarks.learning import large_case, worth_local
from benchmarks.learning.large_simulation import BILLOW, FEW_STEPS, with_fold
from benchmarks.learning.worth_flows import FLOWS, Flow
from workflow.data.types import Array
from workflow.scoring.field_scores import vrmse

TRAINING_SEED, TEST_SEEDS = 101, (102, 103, 104)
TRAINING_OUTPUTS, AHEAD = 100, 32
STRIDES = 1, 4


class Trial(NamedTuple):
    """A state, and the solver's own result `AHEAD` outputs later."""

    start: Array
    truth: Array


class Point(NamedTuple):
    """A method's VRMSE, and its CPU time for each output and each cell of the flow's own grid."""

    method: str
    error: float
    time_us: float


def outputs_of(flow: Flow, seed: int) -> Iterator[Array]:
    return itertools.islice(flow.solve(flow.start(flow.cells, seed), 1), flow.spin_up, None)


def trial_of(flow: Flow, seed: int) -> Trial:
    start = next(outputs_of(flow, seed))
    return Trial(start, solved(flow, 1, start))


def solved(flow: Flow, coarsening: float, start: Array) -> Array:
    return next(itertools.islice(flow.solve(start, coarsening), AHEAD - 1, None))


def resampled(state: Array, cells: int) -> Array:
    if state.shape[-1] == cells:
        return state
    return np.asarray(signal.resample(signal.resample(state, cells, axis=1), cells, axis=2))


def measure(
    method: str, advance: Callable[[Array], Array], cells: int, trials: Sequence[Trial]
) -> Point:
    """Score a method that advances a grid of so many cells by `AHEAD` outputs."""
    errors, times_us = [], []
    for start, truth in trials:
        own_start = resampled(start, cells)
        began = time.process_time()
        result = advance(own_start)
        times_us.append(1e6 * (time.process_time() - began) / AHEAD / truth[0].size)
        errors.append(vrmse(resampled(result, truth.shape[-1]), truth).mean())
    return Point(method, float(np.median(errors)), float(np.median(times_us)))


def solver_points(flow: Flow, trials: Sequence[Trial]) -> Iterator[Point]:
    for coarsening in (1, *flow.coarsenings):
        cells = round(flow.cells / coarsening)
        yield measure(f"solver on {cells}²", partial(solved, flow, coarsening), cells, trials)


def model_points(flow: Flow, trials: Sequence[Trial], overrides: Sequence[str]) -> Iterator[Point]:
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name:
        folder = Path(name)
        large_case.write(outputs_of(flow, TRAINING_SEED), [f"{name}/train.bp5:{TRAINING_OUTPUTS}"])
        for stride in STRIDES:
            init = [*BILLOW, "init", "--from", "train.bp5", "--stride", str(stride)]
            (folder / "config.yaml").write_text(with_fold(call(init, folder=folder)))
            train = [*BILLOW, "run", "config.yaml", "learners.threads=1", *overrides]
            call([*train, "--inline", "--out", f"run-{stride}"], folder=folder)
            advance = partial(predicted, billow.load_model(folder / f"run-{stride}"), stride)
            yield measure(f"model, --stride {stride}", advance, flow.cells, trials)


def predicted(model: billow.Surrogate, stride: int, start: Array) -> Array:
    return np.asarray(model.rollout(start[None], AHEAD // stride)[0, -1])


def compare(name: str, flow: Flow, overrides: Sequence[str] = ()) -> list[dict[str, Any]]:
    """Print the points of one flow, and return each model's figures beside each solver's."""
    trials = [trial_of(flow, seed) for seed in TEST_SEEDS]
    solvers, models = [*solver_points(flow, trials)], [*model_points(flow, trials, overrides)]
    table = Table("method", f"VRMSE after {AHEAD} outputs", "µs per cell and output", title=name)
    for point in (*solvers, *models):
        table.add_row(point.method, f"{point.error:.3f}", f"{point.time_us:.3g}")
    Console().print(table)
    rows = []
    for model, solver in itertools.product(models, solvers):
        case = f"{name}: {model.method}"
        rows.append(row(case, "VRMSE", model.error, solver.method, solver.error))
        rows.append(row(case, "µs", model.time_us, solver.method, solver.time_us))
    return rows


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the errors and times of all flows."""
    torch.set_num_threads(1)
    threadpool_limits(1)  # idle threads of BLAS would spin, and double a solver's CPU time
    if quick:
        return compare("gas", FLOWS["gas"]._replace(cells=48), FEW_STEPS)
    rows = [found for name, flow in FLOWS.items() for found in compare(name, flow)]
    return rows + [found for name in worth_local.CASES for found in worth_local.compare(name)]
