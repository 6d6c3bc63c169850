"""Whole runs on Ray with two pipeline stages, beside one learner with the same samples per step.

    billow bench stages

A residual network learns a nonlinear filter of random 1-D fields. Every actor has one thread. The
rate is measured after a warm-up, and includes the gaps between blocks. Memory is the largest
actor's weights, optimizer state, gradients and saved activations; for the unsplit model it is what
a plain PyTorch loop needs.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

import billow
from benchmarks.common.rows import row
from learners.stages.stage import count_saved
from workflow.runtime import ray_start
from workflow.state.journal import read_journal

CELLS, MICRO_BATCHES, BATCH_SIZE = 64, 4, 4
STEPS, WARM_UP = 100, 10
CASES: dict[str, dict[str, Any]] = {
    "sync": {"schedule": "sync"},
    "stale": {"schedule": "stale"},
    "hybrid": {"schedule": "hybrid", "sync_after": STEPS // 2},
    "greedy": {"schedule": "greedy"},
    "stale, whole batch": {"schedule": "stale", "micro_batches": 1},
    "hybrid, compressed": {
        "schedule": "hybrid",
        "sync_after": STEPS // 2,
        "activation_density": 0.25,
    },
}
UNITS = {"rate": "steps/s", "memory": "MB", "bytes": "MB/step", "final loss": "relative MSE"}


class Network(nn.Module):
    def __init__(self, width: int = 192, blocks: int = 8) -> None:
        super().__init__()
        self.first, self.last = nn.Conv1d(1, width, 1), nn.Conv1d(width, 1, 1)
        self.blocks = nn.ModuleList(nn.Conv1d(width, width, 3, padding=1) for _ in range(blocks))

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = x + block(x).relu() / 2
        return self.last(x)


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Print and return the figures of each schedule; if `quick`, without the variants."""
    cases = {"unsplit": None} | dict([*CASES.items()][: 4 if quick else None])
    acquired = ray_start.acquire(None, 512)  # once for all runs
    try:
        with tempfile.TemporaryDirectory() as place:
            write_fields(data := Path(place, "fields.bp5"))
            results = {
                name: train(data, Path(place, str(i)), stages)
                for i, (name, stages) in enumerate(cases.items())
            }
    finally:
        if acquired:
            ray_start.release()
    show(results)
    whole, rows = results.pop("unsplit"), []
    for name, result in results.items():
        for what, unit in UNITS.items():
            peer = () if what == "bytes" else ("one learner", whole[what])
            rows.append(row(f"{name} {what}", unit, result[what], *peer))
            if what == "rate":  # not a cost
                rows[-1]["ratio"] = result[what] / whole[what]
    return rows


def measure(quick: bool) -> list[dict[str, Any]]:
    """Return the same rows for `billow bench deploy`."""
    return run(quick=quick)


def write_fields(path: Path) -> None:
    rng = np.random.default_rng(0)
    with billow.Writer(path) as writer:
        for step in range(160):
            u = rng.standard_normal(CELLS)
            v = np.sin(np.convolve(u, [0.5, 1, -0.5, 0.5, 0.5], "same"))
            writer.write(step, {"u": u, "v": v})


def config(data: Path, stages: dict[str, Any] | None) -> dict[str, Any]:
    stages, channels = stages and dict(stages), "transforms.fields:Channels"
    parts = stages.pop("micro_batches", MICRO_BATCHES) if stages else 1
    return {
        "source": {"contact": str(data)},
        "transforms": {
            "count": 1,
            "chain": [
                {"use": channels, "records": ["u"], "name": "input"},
                {"use": channels, "records": ["v"], "name": "target"},
            ],
        },
        "validation": {"evaluate_every": STEPS + 1},
        "replay": {
            "micro_batches": parts,
            "batch_size": MICRO_BATCHES * BATCH_SIZE // parts,
            "recent": 64 // parts,
            "batches_per_sample": 0.01 * parts,  # the file is read during the warm-up
        },
        "learners": {
            "count": 1,
            "stages": stages,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": f"{__name__}:Network"},
            },
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 3e-4},
        },
        "limits": {"max_steps": STEPS, "steps_after_end": STEPS},
    }


def train(data: Path, out: Path, stages: dict[str, Any] | None) -> dict[str, float]:
    summary = billow.run(config(data, stages), out=out).summary
    if summary["training_steps"] < STEPS:
        raise KeyboardInterrupt  # the run took the signal, and stopped early
    events = list(read_journal(out))
    times = [e["t"] for e in events if e["event"] == "reduce/update"][WARM_UP:]
    blocks = [e for e in events if e["event"] == "stages/block"]
    return {
        "rate": (len(times) - 1) / (times[-1] - times[0]),
        "memory": max(e["memory_bytes"] for e in blocks) / 1e6
        if stages
        else unsplit_mb(MICRO_BATCHES * BATCH_SIZE),
        "bytes": sum(e["forward_bytes"] + e["backward_bytes"] for e in blocks) / STEPS / 1e6,
        "final loss": summary["loss_last"],
    }


def unsplit_mb(rows: int) -> float:
    """Return the size of the weights, their gradients, Adam's moments and a batch's activations."""
    network, saved, x = Network(), {}, torch.ones(rows, 1, CELLS)
    with count_saved(saved):  # includes the weights
        nn.functional.mse_loss(network(x), x)
    return (sum(saved.values()) + 3 * sum(p.nbytes for p in network.parameters())) / 1e6


def show(results: dict[str, dict[str, float]]) -> None:
    table = Table(
        "schedule",
        *(f"{what}\n{unit}" for what, unit in UNITS.items()),
        title="two pipeline stages (relative to unsplit)",
        caption=f"Unsplit with gradient accumulation needs {unsplit_mb(BATCH_SIZE):.1f} MB.",
    )
    for name, one in results.items():
        ratios = (
            f"{one[k]:.1f} ({one[k] / results['unsplit'][k]:.2f})" for k in ("rate", "memory")
        )
        table.add_row(name, *ratios, f"{one['bytes']:.2f}", f"{one['final loss']:.4f}")
    Console().print(table)
