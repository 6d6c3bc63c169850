"""Models of solvers whose cost is a local step, for `billow bench worth`.

    python -m benchmarks.learning.worth_local [CASE ...] [--seeds 1 2 3]

Each model trains with the unedited config of `billow init`, once for each seed. It then continues
eight other simulations on one thread, for all their outputs. An error is the median over these, and
then over the seeds. It needs `pip install cantera CoolProp`.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import product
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
from benchmarks.learning import worth_processes as processes
from benchmarks.learning.large_simulation import BILLOW
from examples import ignition
from examples.ignition import HYDROGEN, OUTPUTS, Fields, Layer, Mixture
from workflow.data.types import Array

SEEDS = 1, 2, 3
TEST_SEEDS = range(7001, 7009)
BATCH = 4096  # states, on which a local step is timed
COARSE = [HYDROGEN._replace(cells=cells, steps=1, tolerance=1e-4) for cells in (32, 16)]
PROCESSES = "benchmarks.learning.worth_processes"


def layer_of(temperatures: tuple[float, float], phi: float, mixture: Mixture, seed: int) -> Layer:
    """Return a layer that ignites within its outputs."""
    rng = np.random.default_rng(seed)
    return Layer(seed, rng.uniform(*temperatures), phi * rng.uniform(0.8, 1.2), mixture)


hydrogen_of = partial(layer_of, (985, 1090), 0.5)


class Case(NamedTuple):
    """The generator that a model trains on, and the simulation of a test seed."""

    generator: str
    solver: Callable[[int], Any]
    is_whole: bool = False


CASES = {
    "hydrogen, whole field": Case("examples.ignition:fields", partial(hydrogen_of, HYDROGEN), True),
    "hydrogen": Case("examples.ignition:chemistry", partial(hydrogen_of, HYDROGEN)),
    "methane": Case(
        f"{PROCESSES}:methane", partial(layer_of, (1600, 1800), 1.0, processes.METHANE)
    ),
    "carbon dioxide": Case(f"{PROCESSES}:fluid", processes.Fluid),
}


class Result(NamedTuple):
    """How a method continues the test simulations. NaN stands for what does not apply.

    Attributes:
        rmse: That of the temperature [K].
        delay: The relative error of the ignition delay.
        time_us: The CPU time of one output, or of the local step of one state.
        least: The lowest mass fraction.
        drift: The largest change of the mass fraction of an element, or of their sum.
    """

    rmse: float
    delay: float
    time_us: float
    least: float
    drift: float


def stacked(outputs: Iterable[Fields]) -> dict[str, Array]:
    """Return "T" (outputs, cells), and any "Y" (outputs, cells, species)."""
    listed = [*outputs]
    run = {"T": np.array([one["T"] for one in listed]), "time": np.arange(len(listed))}
    if "Y" in listed[0]:
        run["Y"] = np.array([[*one["Y"].values()] for one in listed]).swapaxes(1, 2)
    return run


def scored(runs: Sequence[Fields], truths: Sequence[Fields], time_us: float, solver: Any) -> Result:
    pairs = [*zip(runs, truths, strict=True)]
    errors = [signal.resample(a["T"], b["T"].shape[1], axis=1) - b["T"] for a, b in pairs]
    rmse = float(np.median([np.sqrt(np.mean(error[1:] ** 2)) for error in errors]))
    if "Y" not in runs[0]:
        return Result(rmse, np.nan, time_us, np.nan, np.nan)
    delays = [ignition.ignition_delay(a) / ignition.ignition_delay(b) - 1 for a, b in pairs]
    gas, fractions = solver.gas, np.array([run["Y"] for run in runs])
    atoms = [[gas.n_atoms(k, e) for e in gas.element_names] for k in gas.species_names]
    elements = fractions @ (atoms * gas.atomic_weights / gas.molecular_weights[:, None])
    drift = max(abs(elements - elements[:, :1]).max(), abs(fractions.sum(axis=-1) - 1).max())
    delay = float(np.median(np.nan_to_num(np.abs(delays), nan=np.inf)))
    return Result(rmse, delay, time_us, fractions.min(), drift)


def timed[T](compute: Callable[[], T], count: int) -> tuple[T, float]:
    """Return a result, and the CPU time [µs] for each of so many items."""
    began = time.process_time()
    return compute(), 1e6 * (time.process_time() - began) / count


def solved(solvers: Sequence[Any], react: Any = None) -> tuple[list[dict[str, Array]], float]:
    def solve() -> list[dict[str, Array]]:
        return [stacked(one.outputs(react or one.react)) for one in solvers]

    return timed(solve, len(solvers) * OUTPUTS)


def rolled_out(model: billow.Surrogate, solvers: Sequence[Any]) -> tuple[list[Any], float]:
    starts = [next(one.outputs(one.react)) for one in solvers]
    model.rollout(starts[0], 1)
    futures, time_us = timed(
        lambda: [model.rollout(start, OUTPUTS) for start in starts], len(starts) * OUTPUTS
    )

    def outputs(start: Fields, future: Fields) -> Iterator[Fields]:
        yield start
        for i in range(OUTPUTS):
            yield {"T": future["T"][i], "Y": {name: future["Y"][name][i] for name in start["Y"]}}

    return [*map(stacked, map(outputs, starts, futures))], time_us


def states_of(case: Case) -> dict[str, Array]:
    """Return `BATCH` states from all phases of the test simulations."""
    tables: list[Fields] = []
    for solver in map(case.solver, TEST_SEEDS):
        tables += [solver.step(solver.react)["before"] for _ in range(2 * OUTPUTS)]
    joined = {name: np.concatenate([one[name] for one in tables]) for name in tables[0]}
    rows = np.random.default_rng(0).permutation(len(next(iter(joined.values()))))[:BATCH]
    return {name: values[rows] for name, values in joined.items()}


def trained(case: Case, seeds: Sequence[int], overrides: Sequence[str]) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name:
        folder = Path(name)
        config = call([*BILLOW, "init", "--from", case.generator])
        (folder / "config.yaml").write_text(config)
        for seed in seeds:
            train = [*BILLOW, "run", f"{name}/config.yaml", f"seed={seed}", "learners.threads=1"]
            call([*train, *overrides, "--inline", "--out", f"{name}/run-{seed}"])
            yield folder / f"run-{seed}"


def forms_of(run: Path) -> dict[str, billow.Surrogate]:
    """Return the model of a run as PyTorch computes it, and as its ONNX export does."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name:
        call([*BILLOW, "export", run, "--out", f"{name}/model.onnx", "--allow-failing"])
        return {"model": billow.load_model(run), "ONNX": billow.load_model(f"{name}/model.onnx")}


def results_of(case: Case, folders: Iterable[Path]) -> dict[str, Result]:
    """Return those of the solver, of any coarser ones, and the median ones of some runs."""

    def solvers() -> list[Any]:
        return [*map(case.solver, TEST_SEEDS)]

    first = case.solver(TEST_SEEDS[0])
    truths, time_us = solved(solvers())
    states = {} if case.is_whole else states_of(case)
    if states:
        _, time_us = timed(partial(first.react, states), BATCH)
    found = {"solver": scored(truths, truths, time_us, first)}
    for mixture in COARSE if case.is_whole else ():
        runs, time_us = solved([hydrogen_of(mixture, seed) for seed in TEST_SEEDS])
        found[f"solver on {mixture.cells} cells"] = scored(runs, truths, time_us, first)
    each: dict[str, list[Result]] = defaultdict(list)
    for form, model in (pair for folder in folders for pair in forms_of(folder).items()):
        if case.is_whole:
            runs, time_us = rolled_out(model, solvers())
        else:
            runs, _ = solved(solvers(), model)
            time_us = float(np.median([timed(partial(model, states), BATCH)[1] for _ in range(9)]))
        each[form].append(scored(runs, truths, time_us, first))
        print(form, each[form][-1], flush=True)
    return found | {form: Result._make(np.median(own, 0).tolist()) for form, own in each.items()}


def compare(
    name: str, seeds: Sequence[int] = SEEDS, overrides: Sequence[str] = ()
) -> list[dict[str, Any]]:
    """Print the results of one case, and return the model's figures beside each solver's."""
    results = results_of(CASES[name], trained(CASES[name], seeds, overrides))
    unit = "µs per output" if CASES[name].is_whole else "µs per state"
    table = Table("method", "RMSE [K]", "delay", unit, "least Y", "drift", title=name)
    for method, result in results.items():
        table.add_row(method, *(f"{value:.3g}" for value in result))
    Console().print(table)
    models = {form: results.pop(form) for form in ("model", "ONNX")}
    rows = []
    for (form, model), (method, solver) in product(models.items(), results.items()):
        rows.append(row(f"{name}: {form}", "RMSE [K]", model.rmse, method, solver.rmse))
        rows.append(row(f"{name}: {form}", "µs", model.time_us, method, solver.time_us))
    return rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("cases", nargs="*", choices=[*CASES])
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    threadpool_limits(1)
    for chosen in options.cases or CASES:
        compare(chosen, options.seeds)
