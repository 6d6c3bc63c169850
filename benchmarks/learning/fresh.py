"""Fresh ensemble members against offline training on what fits in the same replay memory.

A network maps five parameters and the time to the temperature of a plate, as in Melissa (arXiv
2309.16743). All contestants have the same initial weights, batch size and number of steps. Offline,
the memory holds either whole simulations, or one output each of as many simulations as possible.
The settings of both sides were chosen on other seeds.
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

import billow
from benchmarks.common.rows import row, show
from learners.deploy.safetensors_file import export
from workflow.data.types import Array

CELLS, OUTPUTS, PERIOD = 16, 10, 4
RANGES = {"alpha": (0.02, 0.24), "aspect": (0.5, 2), "width": (1.5, 4), "x": (4, 12), "y": (4, 12)}
MEMORY, MEMBERS, STEPS, BATCH = 256, 1024, 4000, 32  # the memory is in samples
RATE, OFFLINE_DECAY = 0.02, 0.03
SEEDS, TEST_SEED, TEST_MEMBERS = range(1, 6), 1000, 128


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the median of five seeds, or one: the mean squared error in % of the variance."""
    torch.set_num_threads(1)
    errors = defaultdict(list)
    for seed in SEEDS[: 1 if quick else None]:
        for name, error in compare(seed, TEST_SEED).items():
            errors[name].append(error)
        print(f"seed {seed}:", {name: round(e[-1], 3) for name, e in errors.items()}, flush=True)
    medians = {name: float(np.median(values)) for name, values in errors.items()}
    ours = medians.pop("billow")
    rows = [row(f"MSE, {name}", "%", ours, "offline", error) for name, error in medians.items()]
    show(f"Fresh members, with a memory of {MEMORY} samples", rows, 3)
    return rows


def plate(
    alpha: float, aspect: float, width: float, x: float, y: float
) -> Iterator[dict[str, Any]]:
    """Let an elliptic hot spot spread on a periodic plate, by explicit finite differences."""
    rows, columns = np.mgrid[:CELLS, :CELLS]
    u = np.exp(-((columns - x) ** 2 / aspect + (rows - y) ** 2 * aspect) / width**2)
    for _ in range(OUTPUTS):
        for _ in range(PERIOD):
            u = u + alpha * (sum(np.roll(u, s, a) for s in (1, -1) for a in (0, 1)) - 4 * u)
        yield {"u": u}


def network() -> nn.Module:
    """Return the surrogate."""
    hidden = [nn.Linear(len(RANGES) + 1, 128), nn.GELU(), nn.Linear(128, 128), nn.GELU()]
    return nn.Sequential(*hidden, nn.Linear(128, CELLS**2), nn.Unflatten(1, (1, CELLS, CELLS)))


def compare(seed: int, test_seed: int) -> dict[str, float]:
    """Return the error of each contestant on members with random parameters."""
    points = np.random.default_rng(test_seed).uniform(
        *zip(*RANGES.values(), strict=True), (TEST_MEMBERS, 5)
    )
    at, truth = _data([dict(zip(RANGES, point, strict=True)) for point in points])
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
        summary = billow.run(_config(seed), out=Path(place, "run"), inline=True).summary
        export(Path(place, "run"), Path(place, "model"))
        model = billow.load_model(Path(place, "model"), trust="benchmarks")
    if summary["training_steps"] != STEPS:
        raise RuntimeError(f"The run took {summary['training_steps']} steps.")
    x, y = _data([member["parameters"] for member in summary["ensemble"]["members"][:MEMORY]])
    spread = OUTPUTS * np.arange(MEMORY) + np.arange(MEMORY) % OUTPUTS
    found = {
        "billow": model.predict({"input": at})["target"],
        "whole simulations": _offline(x[:MEMORY], y[:MEMORY], at, seed),
        "one output per simulation": _offline(x[spread], y[spread], at, seed),
    }
    return {n: 100 * float(np.square(p - truth).mean() / truth.var()) for n, p in found.items()}


def _config(seed: int) -> dict[str, Any]:
    ranges = {name: {"min": low, "max": high} for name, (low, high) in RANGES.items()}
    ensemble = {"parameters": ranges, "members": MEMBERS, "concurrency": 32}
    return {
        "name": "fresh",
        "seed": seed,
        "source": {"producer": {"use": f"{__name__}:plate"}, "ensemble": ensemble},
        "transforms": {
            "chain": [
                {"use": "transforms.fields:Channels", "records": ["u"]},
                {"use": "transforms.fields:Parameters", "time": True},
            ]
        },
        "validation": {"every": 64, "evaluate_every": 1000},
        "replay": {
            "batch_size": BATCH,
            "recent": 1,
            "reservoir": MEMORY - 1,
            "keep": "Everyone",
            "replay_fraction": 1.0,
            "batches_per_sample": 0.4,
        },
        "learners": {
            "count": 1,
            "checkpoint_every": STEPS,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": f"{__name__}:network"},
            },
            "optimizer": {"use": "torch.optim:Adam", "lr": RATE},
            "schedule": {"use": "torch.optim.lr_scheduler:CosineAnnealingLR", "T_max": STEPS},
        },
        "limits": {"max_steps": STEPS, "steps_after_end": STEPS},
    }


def _data(members: Sequence[Mapping[str, float]]) -> tuple[Array, Array]:
    """Return the inputs and fields of all outputs of some members."""
    x = [[*(one[name] for name in RANGES), time] for one in members for time in range(OUTPUTS)]
    y = [output["u"][None] for one in members for output in plate(**one)]
    return np.array(x, np.float32), np.array(y, np.float32)


def _offline(x: Array, y: Array, at: Array, seed: int) -> Array:
    def scaled(values: Array) -> Tensor:
        return torch.tensor((values - x.mean(0)) / x.std(0))

    torch.manual_seed(seed)
    net, inputs, targets = network(), scaled(x), torch.tensor((y - y.mean()) / y.std())
    optimizer = torch.optim.AdamW(net.parameters(), RATE, weight_decay=OFFLINE_DECAY, fused=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    order = torch.cat([torch.randperm(len(x)) for _ in range(STEPS * BATCH // len(x) + 1)])
    for rows in order[: STEPS * BATCH].reshape(STEPS, BATCH):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.mse_loss(net(inputs[rows]), targets[rows]))
        optimizer.step()
        schedule.step()
    return np.asarray(net(scaled(at)).detach().numpy() * y.std() + y.mean())
