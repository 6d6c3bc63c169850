"""One learner on Ray beside plain loops, with a pass that sleeps as if it waited for a fast GPU.

The network has 150 tiny tensors and reads no batch, so only the host's work remains. A batch is 32
inputs and targets of four channels. The loops hold normalised data in memory, and have a
`DataLoader` without workers or with one. Billow also validates. The first eighth of the steps is
not timed.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

from benchmarks.common.processes import ROOT
from benchmarks.common.rows import row, show
from benchmarks.training.whole_job import step_ms, update_times
from learners.optimizers import Adam
from workflow.data.types import Array

HERE = "benchmarks.training.one_gpu"
PASS_S = 0.005
STEPS, BATCH, OUTPUTS, TENSORS = 250, 32, 40, 150
RECORDS = ("u", "v", "w", "p")


def simulate(cells: int) -> Iterator[dict[str, Array]]:
    fields = np.random.default_rng(0).standard_normal((len(RECORDS), cells, cells), np.float32)
    for shift in range(OUTPUTS):
        yield dict(zip(RECORDS, np.roll(fields, shift, -1), strict=True))


class Ones(torch.autograd.Function):
    """Returns ones of a shape, and as the gradient of its equally shaped inputs, without memory."""

    @staticmethod
    def forward(context: Any, shape: torch.Size, *inputs: Tensor) -> Tensor:
        context.stacked = (len(inputs), *inputs[0].shape)
        return torch.ones(()).expand(shape)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> Any:
        return None, *torch.ones(context.stacked[-1]).expand(context.stacked).unbind()


class Waiting(nn.Module):
    def __init__(self, pass_s: float = PASS_S) -> None:
        super().__init__()
        self.pass_s = pass_s
        self.registered = nn.ParameterList(torch.ones(4) for _ in range(TENSORS))
        self.weights = [*self.registered]  # a plain list is faster to read

    def forward(self, x: Tensor) -> Any:
        if self.training:
            time.sleep(self.pass_s)
        return Ones.apply(x.shape, *self.weights)  # type: ignore[no-untyped-call]


def loss(output: Tensor, target: Tensor) -> Any:
    return Ones.apply((), output)  # type: ignore[no-untyped-call]


def _python(*words: object) -> str:
    return subprocess.check_output([sys.executable, "-m", *map(str, words)], cwd=ROOT, text=True)


def billow_ms(cells: int) -> float:
    model = {"network": {"use": f"{HERE}:Waiting"}, "loss": {"use": f"{HERE}:loss"}}
    chain = [{"use": "transforms.fields:NextStep", "records": RECORDS}]
    config = {
        "source": {"producer": {"use": f"{HERE}:simulate", "cells": cells}},
        "transforms": {"count": 1, "chain": chain},
        "replay": {"batch_size": BATCH, "batches_per_sample": 0.1},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", **model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 1e-3},
        },
        "cluster": {"scheme": "gloo_collective"},  # for the blocks that a GPU gets
        "limits": {"steps_after_end": STEPS, "max_steps": STEPS},
    }
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "c.yaml").write_text(json.dumps(config))
        _python("billow", "run", f"{folder}/c.yaml", "--out", f"{folder}/run")
        return step_ms(update_times(Path(folder, "run")), STEPS // 8)


def loop_ms(cells: int, workers: int) -> float:
    frames = torch.tensor(np.array([[*output.values()] for output in simulate(cells)]))
    samples = TensorDataset(frames[:-1], frames[1:])
    sampler = RandomSampler(samples, replacement=True, num_samples=STEPS * BATCH)
    network = Waiting()
    optimizer = Adam(lr=1e-3).build(dict(network.named_parameters()))
    times = []
    for inputs, targets in DataLoader(samples, BATCH, sampler=sampler, num_workers=workers):
        network.zero_grad()
        loss(network(inputs), targets).backward()
        optimizer.step()
        times.append(time.time())
    return step_ms(times, STEPS // 8)


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the median step times of three rounds, or one round on the smaller grid."""
    rows = []
    for cells in (64,) if quick else (64, 256):
        rounds = [
            (billow_ms(cells), *(float(_python(HERE, cells, workers)) for workers in (0, 1)))
            for _ in range(1 if quick else 3)
        ]
        ours, *loops = map(statistics.median, zip(*rounds, strict=True))
        rows.append(row(f"{cells} x {cells}", "ms", ours, "the better DataLoader", min(loops)))
    show("One learner with passes of 5 ms, per step", rows, 1)
    return rows


if __name__ == "__main__":
    print(loop_ms(*map(int, sys.argv[1:])))
