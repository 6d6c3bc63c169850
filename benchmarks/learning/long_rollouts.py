"""Greedy segments and the Legendre memory, on the Kuramoto-Sivashinsky equation.

    billow bench long_rollouts

All variants have the simulations, the steps and the schedule of `ks_case`. Errors are VRMSE on
unseen trajectories, as the median of three seeds.
"""

from __future__ import annotations

import statistics
import tempfile
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import billow
from benchmarks.common.rows import row, show
from benchmarks.learning import ks_case
from learners.inference.checkpoint_contents import contents
from learners.inference.loading import assemble
from learners.inference.surrogate import Surrogate
from learners.supervised import Supervised
from workflow.data.types import Array

Rows = list[dict[str, Any]]

SEEDS = (1, 2, 3)
TEST_SEEDS = range(1000, 1032)
RATE = 0.02
UNROLL = 16
SEGMENT = 2
HORIZON = 30
TIMED_STEPS = 20  # per round
COARSENING = 4  # of 64 cells
HISTORY = 32
ORDER = HISTORY // 4 - 1  # with the latest frame, a quarter of the channels
MEMORY_RATE = 0.005


def train(config: Mapping[str, Any]) -> Surrogate:
    """Return the model of an inline run."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        billow.run(config, out=folder, inline=True)
        return assemble(*contents(Path(folder))[1:])


def vrmse(found: Array, truth: Array) -> float:
    """Return the mean error of fields (..., cells)."""
    return float((np.sqrt(np.square(found - truth).mean(axis=-1)) / truth.std(axis=-1)).mean())


# ---------------------------------------------------------------- segments


class _Saved:
    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor.detach()


def activation_bytes(step: Callable[[], None], network: nn.Module) -> int:
    """Return the most memory that autograd holds at once, apart from the weights."""
    alive: weakref.WeakSet[_Saved] = weakref.WeakSet()
    weights = {parameter.data_ptr() for parameter in network.parameters()}
    peak = 0

    def pack(tensor: Tensor) -> _Saved:
        nonlocal peak
        saved = _Saved(tensor)
        alive.add(saved)
        storages = [held.tensor.untyped_storage() for held in alive]
        sizes = {s.data_ptr(): s.nbytes() for s in storages if s.data_ptr() not in weights}
        peak = max(peak, sum(sizes.values()))
        return saved

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda saved: saved.tensor):
        step()
    return peak


def segment_costs() -> Rows:
    """Measure one gradient against plain PyTorch, unrolled in full and with checkpoints."""
    frames = torch.tensor(ks_case.simulate(range(ks_case.BATCH), 1 + UNROLL))
    model = Supervised(network=ks_case.Network, segment=SEGMENT, input_frames=1)
    network = model.build()

    def greedy() -> None:
        arrays = {"input": frames[:, 0], "target": frames[:, 1:]}
        model.losses(network, arrays, torch.Generator())["total"].backward()

    def advance(u: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        loss = torch.zeros(())
        for target in targets.unbind(1):
            u = network(u)
            loss = loss + nn.functional.mse_loss(u, target) / UNROLL
        return u, loss

    def full() -> None:
        advance(frames[:, 0], frames[:, 1:])[1].backward()

    def checkpointed() -> None:
        u = frames[:, 0]
        total = torch.zeros(())
        for targets in frames[:, 1:].split(SEGMENT, dim=1):
            u, loss = checkpoint(advance, u, targets, use_reentrant=False)
            total = total + loss
        total.backward()

    steps = (greedy, checkpointed, full)
    rounds = [[_step_ms(step) for step in steps] for _ in range(4)][1:]
    ours_ms, checkpointed_ms, full_ms = np.median(rounds, axis=0).tolist()
    ours_mb, full_mb = (activation_bytes(step, network) / 1e6 for step in (greedy, full))
    return [
        row("segments: activations", "MB", ours_mb, "full unrolling", full_mb),
        row("segments: gradient", "ms", ours_ms, "checkpointing", checkpointed_ms),
        row("segments: gradient", "ms", ours_ms, "full unrolling", full_ms),
    ]


def _step_ms(step: Callable[[], None]) -> float:
    began = time.perf_counter()
    for _ in range(TIMED_STEPS):
        step()
    return 1e3 * (time.perf_counter() - began) / TIMED_STEPS


def rollout_error(seed: int, unroll: int, segment: int | None, test: Array) -> float:
    """Train once, and return the error after `HORIZON` steps."""
    config = ks_case.config(seed, unroll, RATE)
    config["learners"]["model"]["segment"] = segment
    config["learners"]["optimizer"]["clip_norm"] = 1
    return vrmse(train(config).rollout(test[:, 0], HORIZON)[:, -1], test[:, HORIZON])


def segment_errors(seeds: Sequence[int]) -> Rows:
    """Compare segments with rollouts of one segment's length, which need as much memory."""
    test = ks_case.simulate(TEST_SEEDS, HORIZON + 1)
    ours = statistics.median(rollout_error(seed, UNROLL, SEGMENT, test) for seed in seeds)
    short = statistics.median(rollout_error(seed, SEGMENT, None, test) for seed in seeds)
    return [row(f"segments: error, {HORIZON} steps", "VRMSE", ours, f"unroll {SEGMENT}", short)]


# ---------------------------------------------------------------- memory


def coarse_error(seed: int, history: int, order: int | None, test: Array) -> float:
    """Train once on the coarsened field, and return the error of one step."""
    config = ks_case.config(seed, 1, MEMORY_RATE)
    config["transforms"]["chain"] = [
        {"use": "transforms.fields:Coarsen", "factor": COARSENING},
        {"use": "transforms.fields:NextStep", "records": ["u"], "history": history},
    ]
    network = {"use": "learners.unet:UNet", "channels": 1, "dimensions": 1, "periodic": True}
    network |= {"history": order + 1 if order else history, "levels": 1}
    config["learners"]["model"] |= {"network": network, "memory": order, "predict_change": True}
    coarse = test.reshape(*test.shape[:2], -1, COARSENING).mean(axis=-1)
    ends = range(HISTORY, coarse.shape[1])
    inputs = np.concatenate([coarse[:, end - history : end] for end in ends])
    targets = np.concatenate([coarse[:, end, None] for end in ends])
    return vrmse(train(config).predict({"input": inputs})["target"], targets)


def memory_errors(seeds: Sequence[int]) -> Rows:
    """Compare the memory with one frame, with as many channels, and with as many frames."""
    test = ks_case.simulate(TEST_SEEDS, 2 * HISTORY)

    def error(history: int, order: int | None = None) -> float:
        return statistics.median(coarse_error(seed, history, order, test) for seed in seeds)

    ours = error(HISTORY, ORDER)
    return [
        row("memory: error, 1 step", "VRMSE", ours, f"history {history}", error(history))
        for history in (1, ORDER + 1, HISTORY)
    ]


def run(*, quick: bool) -> Rows:
    """Return the costs and the errors; if `quick`, those of one seed."""
    torch.set_num_threads(1)
    seeds = SEEDS[:1] if quick else SEEDS
    rows = [*segment_costs(), *segment_errors(seeds), *memory_errors(seeds)]
    show("Long rollouts and long histories", rows, digits=4)
    return rows
