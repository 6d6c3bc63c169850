"""The adaptive design against Sobol, where the difficulty is concentrated.

    billow bench steering

A convolutional network learns the viscous Burgers equation from an ensemble over amplitude and
viscosity. Shocks form only where the first is high and the second low. Both designs get the same
numbers of members and steps. The error is the RMS of one step on uniformly drawn test members.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from benchmarks.common.rows import row, show
from learners.inference.checkpoint_contents import contents
from learners.inference.loading import assemble
from workflow.data.types import Array
from workflow.driver.launch import launch

CELLS = 64
OUTPUTS = 11
SUBSTEPS = 20
DT = 0.01  # of a substep
RANGES = {"amplitude": (0.2, 1.5), "viscosity": (0.04, 0.5)}
MEMBERS = 64
STEPS_PER_SAMPLE = 2
STEPS_AFTER_END = 720
TEST_MEMBERS = 400
TEST_SEED = 1000
SEEDS = range(5)


def burgers(amplitude: float, viscosity: float, seed: int) -> Iterator[dict[str, Array]]:
    """Solve u_t + u u_x = viscosity u_xx on a ring, from two random waves."""
    rng = np.random.default_rng(seed)
    x = np.linspace(0, 2 * np.pi, 2 * CELLS, endpoint=False)
    k = np.arange(CELLS + 1)
    waves = np.sin(x + rng.uniform(0, 7)) + rng.uniform(0, 0.5) * np.sin(2 * x + rng.uniform(0, 7))
    modes = np.fft.rfft(amplitude * waves)
    decay = np.exp(-viscosity * k**2 * DT / 2)
    for _ in range(OUTPUTS):
        yield {"u": np.fft.irfft(modes)[::2]}
        for _ in range(SUBSTEPS):
            middle = decay * (modes - 0.25j * DT * k * np.fft.rfft(np.fft.irfft(modes) ** 2))
            modes = decay * (decay * modes - 0.5j * DT * k * np.fft.rfft(np.fft.irfft(middle) ** 2))


def network() -> nn.Module:
    """Return a network from the field and the viscosity to the field's change."""
    return nn.Sequential(
        nn.Conv1d(2, 24, 9, padding=4, padding_mode="circular"),
        nn.GELU(),
        nn.Conv1d(24, 24, 5, padding=2, padding_mode="circular"),
        nn.GELU(),
        nn.Conv1d(24, 1, 5, padding=2, padding_mode="circular"),
    )


@cache
def unseen_members(seed: int) -> tuple[Array, Array]:
    """Return the inputs (members x samples, 2, cells) and the targets of the test members."""
    rng = np.random.default_rng(seed)
    inputs = []
    targets = []
    for _ in range(TEST_MEMBERS):
        amplitude, viscosity = (rng.uniform(*ends) for ends in RANGES.values())
        u = np.array([out["u"] for out in burgers(amplitude, viscosity, int(rng.integers(2**31)))])
        inputs.append(np.stack([u[:-1], np.full_like(u[:-1], viscosity)], axis=1))
        targets.append(u[1:, None])
    return np.concatenate(inputs), np.concatenate(targets)


def config(design: Any, seed: int) -> dict[str, Any]:
    """Return the config of one training. One member is held out."""
    steps = (MEMBERS - 1) * (OUTPUTS - 1) * STEPS_PER_SAMPLE + STEPS_AFTER_END
    parameters = {name: {"min": low, "max": high} for name, (low, high) in RANGES.items()}
    ensemble = {"parameters": parameters, "members": MEMBERS, "design": design}
    chain = [
        {"use": "transforms.fields:NextStep", "records": ["u"]},
        {"use": "transforms.fields:Parameters", "names": ["viscosity"], "append_to": "input"},
    ]
    model = {"use": "learners.supervised:Supervised", "network": network, "predict_change": True}
    return {
        "seed": seed,
        "source": {"producer": burgers, "ensemble": ensemble},
        "transforms": {"chain": chain},
        "validation": {"every": MEMBERS, "evaluate_every": steps},
        "replay": {
            "reservoir": MEMBERS * OUTPUTS,
            "replay_fraction": 0.875,
            "batches_per_sample": STEPS_PER_SAMPLE,
        },
        "learners": {
            "count": 1,
            "checkpoint_every": steps,
            "model": model,
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.005},
            "schedule": {"use": "torch.optim.lr_scheduler:CosineAnnealingLR", "T_max": steps},
        },
        "limits": {"steps_after_end": STEPS_AFTER_END},
    }


def errors(design: Any, seed: int, test_seed: int = TEST_SEED) -> dict[str, float]:
    """Train once, and return the mean errors of groups of test members, and the steps."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        _, summary = launch(config(design, seed), out=folder, inline=True)
        model = assemble(*contents(Path(folder))[1:])
    inputs, targets = unseen_members(test_seed)
    squares = np.square(model.predict({"input": inputs})["target"] - targets)
    by_member = np.sort(np.sqrt(squares.reshape(TEST_MEMBERS, -1).mean(axis=1)))
    return {
        "error of the worst tenth": float(by_member[-TEST_MEMBERS // 10 :].mean()),
        "error of all members": float(by_member.mean()),
        "error of the better half": float(by_member[: TEST_MEMBERS // 2].mean()),
        "training steps": summary["training_steps"],
    }


def _mean(runs: Sequence[dict[str, float]], name: str) -> float:
    return statistics.mean(one[name] for one in runs)


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the means over five seeds, or the results of one."""
    seeds = SEEDS[:1] if quick else SEEDS
    adaptive = [errors("adaptive", seed) for seed in seeds]
    sobol = [errors("sobol", seed) for seed in seeds]
    rows = [row(name, "1", _mean(adaptive, name), "Sobol", _mean(sobol, name)) for name in sobol[0]]
    worst = next(iter(sobol[0]))
    for seed, ours, theirs in zip(seeds, adaptive, sobol, strict=True):
        rows.append(row(f"{worst}, seed {seed}", "1", ours[worst], "Sobol", theirs[worst]))
    show("Adaptive design on the Burgers equation", rows, digits=5)
    return rows
