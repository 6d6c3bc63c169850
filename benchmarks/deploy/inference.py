"""Inference in the stream: what skipped blocks cost and save, and the bytes sent to actors."""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy.ndimage import gaussian_filter, laplace
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import billow
from benchmarks.common.rows import row, show, timed
from learners.deploy.skipping import StochasticSkipping
from learners.inference.blocks import every_kth, find_blocks, skipping
from learners.networks import build_network
from learners.runtime.environment import deterministic_torch
from learners.supervised import Supervised
from workflow.commands.inference.run import Settings, infer
from workflow.system.progress import Progress


class ResNet(nn.Module):
    def __init__(self, inputs: int = 1, width: int = 16, blocks: int = 8) -> None:
        super().__init__()
        conv = partial(nn.Conv2d, kernel_size=3, padding=1)
        self.first, self.last = conv(inputs, width), conv(width, 1)
        self.blocks = nn.ModuleList(conv(width, width) for _ in range(blocks))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = x + block(x.relu())
        return self.last(x)


def advance(u: np.ndarray, steps: int) -> np.ndarray:
    """Advance fields (..., y, x) by the Allen-Cahn equation."""
    for _ in range(steps):
        u = u + 0.1 * (laplace(u, axes=(-2, -1)) + u - u**3)
    return u


def pairs(rng: np.random.Generator, rows: int) -> dict[str, torch.Tensor]:
    u = gaussian_filter(rng.standard_normal((rows, 1, 16, 16), np.float32), (0, 0, 1, 1))
    return {"input": torch.tensor(u), "target": torch.tensor(advance(u, 20))}


def skipping_rows(rate: float, steps: int) -> list[dict[str, Any]]:
    model = StochasticSkipping(model=Supervised(network=ResNet), rate=rate)
    network, rng = build_network(model, 0), np.random.default_rng(0)
    held_out, generator = pairs(rng, 64), torch.Generator().manual_seed(0)
    optimizer = torch.optim.Adam(network.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 3e-3, total_steps=steps)
    for _ in range(steps):
        optimizer.zero_grad()
        model.losses(network, pairs(rng, 4), generator)["total"].backward()
        optimizer.step()
        schedule.step()

    def error() -> float:
        loss = model.losses(network, held_out, None)["total"]
        return float(loss.sqrt() / held_out["target"].std())

    blocks = find_blocks(network, error)
    errors, flops, times = {}, {}, {0: [], 4: [], 2: []}
    for k in [*times] * 10:
        with torch.no_grad(), skipping(network, every_kth(blocks, k)):
            with FlopCounterMode(display=False) as counter:
                errors[k] = error()
            flops[k] = counter.get_total_flops() / 1e6
            times[k].append(1e3 * timed(error))
    table = [(f"error, training rate {rate:g}", "VRMSE", errors)]
    if not rate:
        latency = {k: min(some) for k, some in times.items()}
        table = [("FLOPs", "1e6", flops), ("latency", "ms", latency), *table]
    return [
        row(f"skip 1 in {k} {name}", unit, values[k], "all blocks", values[0])
        for name, unit, values in table
        for k in (4, 2)
    ]


def traffic_rows(folder: Path) -> list[dict[str, Any]]:
    front = np.full((128, 128), -1, np.float32)
    front[56:72, 56:72] = 1
    starts = {"front": front, "noise": np.random.default_rng(0).random(front.shape, np.float32)}
    for name, u in starts.items():
        with billow.Writer(folder / f"{name}.bp5") as writer:
            for step in range(30):
                writer.write(step, {"u": (u := advance(u, 1))})
    chain = [{"use": "transforms.fields:NextStep", "records": ["u"], "history": 2}]
    network = {"use": f"{__name__}:ResNet", "inputs": 2, "width": 2, "blocks": 0}
    config = {
        "name": "traffic",
        "source": {"contact": str(folder / "noise.bp5"), "tiles": {"x": 4}},
        "transforms": {"count": 1, "chain": chain},
        "learners": {
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 5e-3},
        },
        "limits": {"max_steps": 5},
    }
    billow.run(config, out=folder / "run", inline=True)
    rows = []
    for name in starts:
        source, out = folder / f"{name}.bp5", folder / f"{name}-out.bp5"
        counts = infer(folder / "run", [source], out, Settings(), Progress(plain=True)).counts
        sent, frames, state = (counts[f"{kind}_bytes"] / 1e6 for kind in ("sent", "frame", "state"))
        rows += [
            row(f"sparse changes bytes, {name}", "MB", sent, "whole frames", frames),
            row(f"resident state bytes, {name}", "MB", sent, "whole windows", frames + state),
        ]
    return rows


def measure(quick: bool) -> list[dict[str, Any]]:
    with deterministic_torch(1), tempfile.TemporaryDirectory() as folder:
        rows = [r for rate in (0.0, 0.25) for r in skipping_rows(rate, 150 if quick else 1000)]
        rows += traffic_rows(Path(folder))
    show("Inference in the stream", rows, 3)
    return rows
