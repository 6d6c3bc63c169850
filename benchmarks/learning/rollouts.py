"""Roll out the untuned model of `billow init --from` on the output of a public solver.

The data is the compressible Kelvin-Helmholtz problem of pyro-hydro, with random shears and
perturbations. The peer is the same config without its settings for rollouts and for the domain.
"""

from __future__ import annotations

import importlib
import importlib.util
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import yaml

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from benchmarks.learning.untuned_tasks import Data
from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.system.processes import PYTHON

SEEDS = (11, 12, 13)
SEEN, UNSEEN = 12, 2  # simulations
CELLS, STEPS, INTERVAL = 32, 30, 0.06
BEYOND = 10  # the length of a rollout, over that of a simulation
FIELDS = ("density", "x-momentum", "y-momentum", "energy")
SINGLE_STEPS = (
    "transforms.chain.1.unroll=1",
    "learners.model.relative_noise=0",
    "learners.model.free_rollout=null",
    "learners.model.conserved=[]",
    "learners.model.network.periodic=false",
)


class Scores(NamedTuple):
    """Of the rollouts from the first outputs of the unseen simulations."""

    error: float  # the VRMSE at their last output, over that of persistence
    mass_drift: float  # there, in percent
    steps_in_range: int  # that of all data, widened by its width


def simulate(seed: int) -> Array:
    """Return (outputs, fields, y, x). The solver writes a file into the current folder."""
    rng = np.random.default_rng(seed)
    shear = rng.uniform(0.4, 0.7)
    solver = importlib.import_module("pyro").Pyro("compressible")
    settings = {"mesh.nx": CELLS, "mesh.ny": CELLS, "kh.u_1": -shear, "kh.u_2": shear}
    solver.initialize_problem("kh", inputs_dict=settings | {"driver.max_dt_change": 1e9})
    data = solver.sim.cc_data
    density, _, momentum, energy = map(data.get_var, FIELDS)
    waves = (np.sin(2 * np.pi * (mode * data.grid.x2d + rng.random())) for mode in (1, 2, 3))
    perturbed = density * sum(0.05 * rng.normal() * wave for wave in waves)
    energy[:, :] += (perturbed**2 - momentum**2) / (2 * density)
    momentum[:, :] = perturbed
    outputs = []
    for output in range(STEPS + 1):
        solver.sim.tmax = output * INTERVAL
        while data.t < solver.sim.tmax - 1e-12:
            solver.single_step()
        outputs.append(np.array([data.get_var(name).v().T for name in FIELDS], np.float32))
    return np.array(outputs)


@np.errstate(all="ignore")  # a rollout may diverge
def score(model: Any, fields: Array) -> Scores:
    """Score a model on the last simulations, without Billow's own scores."""
    first, last = fields[-UNSEEN:, 0], fields[-UNSEEN:, -1].astype(float)
    predicted = model.rollout(first, BEYOND * STEPS).astype(float)
    final = predicted[:, STEPS - 1]

    def vrmse(guess: Array) -> float:
        return float(np.sqrt(np.square(guess - last).mean((2, 3)) / last.var((2, 3))).mean())

    low, high = (end(fields, (0, 1, 3, 4), keepdims=True) for end in (np.min, np.max))
    inside = ((predicted > 2 * low - high) & (predicted < 2 * high - low)).all((0, 2, 3, 4))
    return Scores(
        error=vrmse(final) / vrmse(first),
        mass_drift=100 * np.abs(final[:, 0].sum((1, 2)) / last[:, 0].sum((1, 2)) - 1).max(),
        steps_in_range=int(np.append(inside, False).argmin()),
    )


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three seeds, or one short training on fewer simulations."""
    if importlib.util.find_spec("pyro") is None:
        raise ConfigError("This benchmark needs its solver. Run: pip install pyro-hydro")
    torch.set_num_threads(1)
    limits = ["limits.max_steps=30"] if quick else []
    medians = []
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place, chdir(place):
        fields = np.array([simulate(seed) for seed in range(UNSEEN + (2 if quick else SEEN))])
        data = Data(torch.tensor(fields[:-UNSEEN]), torch.tensor(fields[-UNSEEN:]))
        text = call([*PYTHON, "-m", "billow", "init", "--from", *data.write(Path(place))])
        for name, overrides in (("init", ()), ("single-steps", SINGLE_STEPS)):
            found = []
            for seed in SEEDS[: 1 if quick else None]:
                config = yaml.safe_load(text) | {"seed": seed}
                trained = billow.run(config, *overrides, *limits, out=f"{name}-{seed}", inline=True)
                found.append(score(billow.load_model(trained.folder), fields))
                print(f"{name}, seed {seed}: {found[-1]}", flush=True)
            medians.append(Scores(*np.median(found, axis=0).tolist()))
    cases = [
        (f"error after {STEPS} steps", "of persistence's"),
        ("drift of the mass", "%"),
        ("within the data's range", f"of {BEYOND * STEPS} steps"),
    ]
    rows = [
        row(case, unit, ours, "single steps", theirs)
        for (case, unit), ours, theirs in zip(cases, *medians, strict=True)
    ]
    rows[-1]["ratio"] = None  # it is no cost
    show("Rollouts of a Kelvin-Helmholtz instability", rows, 3)
    return rows
