"""The config of `billow init --from` on four scenarios of APEBench, in one dimension.

    billow bench apebench --peer-python P/bin/python      installation: see benchmarks.peers

The score is the benchmark's: the geometric mean over 100 steps of the nRMSE of its 30 test
simulations. The peers are the best published networks, which were not trained here; see
docs/benchmarks.md for how their protocol differs. Billow's settings were chosen on other draws.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from contextlib import chdir
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import yaml

import billow
from benchmarks.common.processes import PEERS_FOLDER, call, peer_python
from benchmarks.common.rows import row, show
from benchmarks.learning.untuned_tasks import Data
from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.system.processes import PYTHON

SEEDS = (1, 2, 3)
HORIZON, LONG = 100, 500  # steps; the second is ten times a training simulation
# Read off the figures in tum-pbs/apebench-paper. That of advection is extrapolated from step 25.
PUBLISHED = {
    "advection": ("FNO", 0.04),
    "burgers": ("ResNet", 0.013),
    "kdv": ("dilated ResNet", 0.077),
    "ks": ("dilated ResNet", 0.16),
}
STATIONARY = "ks"
BANDS = (1, 5, 10, 20, 40)  # modes; shorter waves hold only rounding errors


class Result(NamedTuple):
    score: float
    job_s: float
    band_factor: float  # by which the power of any band is off, at the end of a long rollout


def simulate(scenario: str, folder: Path) -> Data:
    """Return the benchmark's own simulations."""
    file = folder / f"{scenario}.npz"
    try:
        call([peer_python(), PEERS_FOLDER / "apebench_data.py", scenario, file])
    except RuntimeError as e:
        raise ConfigError(
            "This benchmark needs its generator. Run `pip install apebench==0.1.1` in an "
            f"environment of its own, and pass that interpreter with --peer-python. {e}"
        ) from e
    with np.load(file) as arrays:
        return Data(torch.tensor(arrays["train"]), torch.tensor(arrays["test"]))


def band_powers(fields: Array) -> Array:
    """Return the mean power of fields (simulations, outputs, channels, cells) in the `BANDS`."""
    power = np.square(np.abs(np.fft.rfft(fields))).mean(axis=(0, 1, 2))
    return np.add.reduceat(power, BANDS)[:-1]


@np.errstate(all="ignore")  # a rollout may diverge
def train(config: dict[str, Any], truth: Array, *overrides: str) -> Result:
    """Run a config in a new folder of the current one, and roll its model out."""
    began = time.perf_counter()
    trained = billow.run(
        config, *overrides, out=Path(tempfile.mkdtemp(dir="."), "run"), inline=True
    )
    job_s = time.perf_counter() - began
    predicted = billow.load_model(trained.folder).rollout(truth[:, 0], LONG).astype(float)
    later = truth[:, 1 : HORIZON + 1]
    errors = np.linalg.norm(predicted[:, :HORIZON] - later, axis=-1) / np.linalg.norm(
        later, axis=-1
    )
    score = np.exp(np.log(errors.sum(axis=2).mean(axis=0)).mean())
    ratios = band_powers(predicted[:, -HORIZON:]) / band_powers(truth[:, -HORIZON:])
    return Result(float(score), job_s, float(np.maximum(ratios, 1 / ratios).max()))


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three seeds, or one short training on one scenario."""
    limits = ["limits.max_steps=30"] if quick else []
    rows = []
    for scenario in [STATIONARY] if quick else PUBLISHED:
        with tempfile.TemporaryDirectory(prefix="billow-bench-") as place, chdir(place):
            data = simulate(scenario, Path(place))
            text = call([*PYTHON, "-m", "billow", "init", "--from", *data.write(Path(place))])
            found = []
            for seed in SEEDS[: 1 if quick else None]:
                config = yaml.safe_load(text) | {"seed": seed}
                found.append(train(config, data.unseen.numpy(), *limits))
                print(f"{scenario}, seed {seed}: {found[-1]}", flush=True)
        median = Result(*map(statistics.median, zip(*found, strict=True)))
        network, published = PUBLISHED[scenario]
        rows.append(row(scenario, "nRMSE", median.score, f"published {network}", published))
        rows.append(row(f"{scenario}: the job", "s", median.job_s))
        if scenario == STATIONARY:
            rows.append(row(f"{scenario}: worst band at step {LONG}", "factor", median.band_factor))
    show("APEBench", rows, 4)
    return rows
