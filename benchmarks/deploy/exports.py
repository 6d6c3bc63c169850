"""Size, latency and held-out error of compressed exports, against float32 in onnxruntime.

The networks learn to advance Burgers' equation on 64 cells until shocks have formed.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common.rows import row, show
from learners.deploy.measurement import DEVIATION, ERROR, SIZE
from learners.deploy.reconstruction import one_thread
from learners.inference.model_file import require_onnx
from learners.networks import build_network
from learners.state.snapshots import copy_weights
from workflow.commands.evaluation.export import ExportOptions, export_contents
from workflow.data import plugins

CELLS, SAMPLES, HELD_OUT = 64, 9216, 1024
MSE = f"{ERROR}, target (MSE)"
QUANTITIES = {  # label in an export's table: name, unit, factor
    SIZE: ("size", "MB", 1e-6),
    "latency, batch of 32 [ms]": ("latency", "ms", 1),
    "latency, batch of 1 [ms]": ("latency, one row", "ms", 1),
    MSE: ("held-out error", "1e-3", 1e3),
}


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.linear = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.linear(x.relu())


def perceptron(width: int) -> nn.Module:
    blocks = (Block(width) for _ in range(4))
    return nn.Sequential(nn.Linear(CELLS, width), *blocks, nn.Linear(width, CELLS))


class Recurrent(nn.Module):
    """Reads the grid in four pieces."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.lstm = nn.LSTM(CELLS // 4, width, batch_first=True, bidirectional=True)
        self.head = nn.Linear(2 * width, CELLS // 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.lstm(x.reshape(-1, 4, CELLS // 4))[0]).reshape(x.shape)


def burgers() -> dict[str, np.ndarray]:
    """Return random waves of unit variance and their later states, each (SAMPLES, 1, CELLS)."""
    rng, dx, dt, viscosity = np.random.default_rng(0), 2 * np.pi / CELLS, 0.005, 0.1
    modes = (rng.normal(size=(SAMPLES, 1, 8, 2)) @ [1, 1j]) / np.arange(1, 9)
    first = np.fft.irfft(np.pad(modes, [(0, 0), (0, 0), (1, 0)]), CELLS)
    u = first = (first / first.std()).astype(np.float32)
    for _ in range(100):
        left, right = np.roll(u, 1, -1), np.roll(u, -1, -1)
        u = u + dt * (viscosity * (left - 2 * u + right) / dx**2 - (right**2 - left**2) / (4 * dx))
    return {"input": first, "target": u}


class Trained:
    """A network trained on all but the first HELD_OUT samples."""

    def __init__(
        self, network: dict[str, Any], *, steps: int, rows: int, lr: float, skipping: bool = False
    ) -> None:
        spec: dict[str, Any] = {"use": "learners.supervised:Supervised", "network": network}
        if skipping:
            spec = {"use": "learners.deploy.skipping:StochasticSkipping", "model": spec}
        model, data = plugins.build(spec, "model"), burgers()
        module, generator = build_network(model, 0), torch.Generator().manual_seed(0)
        optimizer = torch.optim.Adam(module.parameters(), lr, fused=True)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, steps, pct_start=0.1)
        for picked in np.random.default_rng(0).integers(HELD_OUT, SAMPLES, (steps, rows)):
            batch = {name: torch.from_numpy(array[picked]) for name, array in data.items()}
            optimizer.zero_grad()
            model.losses(module, batch, generator)["total"].backward()
            optimizer.step()
            schedule.step()
        self.arrays = copy_weights(module)
        self.about = {"model": spec, "normaliser": None, "arrays": {name: {} for name in data}}
        self.samples = [{name: array[i] for name, array in data.items()} for i in range(SAMPLES)]

    def rows(self, case: str, **options: Any) -> list[dict[str, Any]]:
        began = time.perf_counter()
        with tempfile.TemporaryDirectory() as folder:
            table = export_contents(
                self.arrays,
                self.about,
                Path(folder) / "model.onnx",
                ExportOptions(**options),
                replayed=self.samples[HELD_OUT:],
                held_out=self.samples[:HELD_OUT],
            ).table
        compared = [(label, *shown, "original") for label, shown in QUANTITIES.items()]
        for peer in table[MSE].keys() - {"original", "exported"}:
            compared.append((MSE, f"error against {peer}", "1e-3", 1e3, peer))
            compared.append((DEVIATION, "deviation from float32", "1e-3", 1e3, peer))
        rows = []
        for label, name, unit, factor, peer in compared:
            ours, theirs = (factor * table[label][version] for version in ("exported", peer))
            peer = "float32" if peer == "original" else peer
            rows.append(row(f"{case} {name}", unit, ours, peer, theirs))
        return [*rows, row(f"{case} export time", "s", time.perf_counter() - began)]


def measure(quick: bool) -> list[dict[str, Any]]:
    require_onnx("onnxscript")
    mlp = {"use": f"{__name__}:perceptron", "width": 768 if quick else 1024}
    fit = {"calibration_steps": 60, "inline": True} if quick else {}
    training = {"steps": 200 if quick else 800, "rows": 64, "lr": 1e-3}
    with one_thread():
        model = Trained(mlp, **training)
        rows = model.rows("int8", quantize="int8", **fit)
        rows += model.rows("int4", quantize="int4", **fit)
        rows += model.rows("tensor train", tensor_train=64, **fit)
        rows += model.rows("skipping", skip_blocks=2)
        if not quick:
            rows += Trained(mlp, **training, skipping=True).rows("trained skipping", skip_blocks=2)
            unet = {"use": "learners.unet:UNet", "channels": 1, "dimensions": 1, "width": 176}
            model = Trained(unet | {"periodic": True}, steps=200, rows=8, lr=1e-3)
            rows += model.rows("U-Net int8", quantize="int8", calibration_steps=40)
            lstm = {"use": f"{__name__}:Recurrent", "width": 256}
            model = Trained(lstm, steps=600, rows=32, lr=1e-2)
            rows += model.rows("LSTM tensor train", tensor_train=32)
    show("Exports on one thread (a ratio below 1: the method does not pay)", rows, 3)
    return rows
