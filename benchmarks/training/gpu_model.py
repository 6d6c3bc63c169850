"""Count what a training step does, and estimate its rate on many GPUs from that.

The counts come from one real learner on the CPU, whose back end stands in for NCCL and all peers.
Those of the collective mean are taken here, and those of a robust rule in `robust_step`. The cost
of the driver and of ingest comes from `many_learners`. DDP has the mean and Adam in all cases.

The estimate is a model: nothing here has run on a GPU.
"""

from __future__ import annotations

import importlib.util
import math
import statistics
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common.rows import row, show, timed
from benchmarks.pipeline import many_learners
from benchmarks.training import robust_step
from benchmarks.training.device_work import DeviceWork
from benchmarks.training.one_gpu import TENSORS, Waiting
from benchmarks.training.robust_step import RobustCounts
from learners.components import soap
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.peers import worker
from learners.peers.collective import MEASURE_EVERY
from learners.peers.distributed import GlooTransport
from learners.reducers.rules import Mean
from learners.runtime.environment import gpu_products
from learners.unet import UNet
from workflow.averaging.blocks import Block, Checks, Contribution
from workflow.averaging.exchange import Aggregation
from workflow.averaging.schemes import GLOO_COLLECTIVE, GroupSpec
from workflow.data.types import Batch

RANKS = (8, 64, 512)
ROBUST_DRIVER_RANKS = 64  # two cores cannot simulate the batches of many more under a robust rule
STEPS = 20  # fewer than `MEASURE_EVERY`, so that only the group's first is checked
CHECKS = Checks(weights=True, gradients=True, accepted_norm=math.inf)  # the peers state no norm

# The model's assumptions: A100s, four to a node, each with a network card of 25 GB/s.
GPUS_PER_NODE = 4
GRADIENT_GB = 0.4
RING_GB_PER_S = 80.0  # bus bandwidth of an all-reduce over a node's four cards
MEMORY_GB_PER_S = 1300.0
LATENCY_MS = 0.015  # of a small all-reduce, for each doubling of the ranks
LAUNCH_MS = 0.05  # for the host to post a collective
OPTIMIZER_MS = 2.5
CARD_GB_PER_S = RING_GB_PER_S / GPUS_PER_NODE  # an all-to-all has only its GPU's own card
TRANSFER_MS = 0.001  # by which each send and receipt prolongs an all-to-all
KERNEL_MS = 0.008  # for the host to launch one
WAIT_MS = 0.1  # until the host notices that the GPU or NCCL has finished
TFLOPS, TF32_TFLOPS = 14.0, 110.0  # 70 % of the peaks; the first is for float32 and float64
EIGH_MS = 28.0  # for a side of 1024 in float64, which may be off by a factor of two
DDP_LAST_BUCKET = 1 / 16  # of the gradient: 25 MB


class Counts(NamedTuple):
    calls: float  # per step
    buckets: int
    before: float  # share of the gradient under way just before 90 % of it is computed
    after: float  # the same with the tensor that passes 90 %
    exposed: float  # the share that leaves after the last gradient has been computed


@dataclass(frozen=True)
class Model:
    build: Callable[[], nn.Module]

    def needs(self) -> dict[str, tuple[int, ...]]:
        return {"x": (2, 32, 32)}

    def losses(self, network: nn.Module, arrays: Any, generator: Any = None) -> dict[str, Tensor]:
        return {"total": network(arrays["x"]).square().mean()}


class EqualPeers:
    """A back end whose other ranks send the same values. It records each call."""

    def __init__(self, ranks: int, on_call: Callable[[Tensor], None]) -> None:
        self._ranks, self._on_call = ranks, on_call

    def allreduce(self, tensors: list[Tensor], options: object) -> Any:
        self._on_call(tensors[0])
        if tensors[0].dtype == torch.float64:  # only the confirmation is looked at
            tensors[0].mul_(self._ranks)
        return SimpleNamespace(wait=lambda timeout: None)


@contextmanager
def rank_of(size: int, model: Model, backend: EqualPeers) -> Iterator[tuple[worker.Worker, int]]:
    """Yield a connected learner, and its number of buckets."""
    learner = TorchLearner(name="0", model=model, optimizer=Adam(lr=1e-6), seed=0)
    rank = worker.Worker(learner, name="0", aggregation=Aggregation(rule=Mean(), gradients=size))
    rank.warm_up(batch(0))
    shape = rank.describe("127.0.0.1", (), None, None)[1]
    assert shape is not None
    shared: dict[str, Any] = {"addresses": ("127.0.0.1",), "timeout_s": 60, "secret": bytes(32)}
    rank.listen(GroupSpec(scheme=GLOO_COLLECTIVE, rank=0, size=size, **shared), shape)
    with (
        mock.patch.object(GlooTransport, "connect", lambda t, _: setattr(t, "_backend", backend)),
        mock.patch.object(GlooTransport, "_abort"),
    ):
        rank.connect([], None)
        try:
            yield rank, len(shape.buckets)
        finally:
            rank.roll_back(-1)


def batch(step: int) -> Batch:
    arrays = {"x": np.random.default_rng(step).standard_normal((2, 2, 32, 32), np.float32)}
    return Batch(step=step, part=0, seed=step, arrays=arrays, sample_keys=(), from_now=0)


def block_of(steps: range, ranks: int) -> Block:
    inputs = [Contribution(str(rank), rank, (rank,)) for rank in range(ranks)]
    roles: dict[str, Any] = {"aggregators": (), "replicas": 1, "timeout_s": 60, "hashed": False}
    return Block(number=steps.start, steps=dict.fromkeys(steps, inputs), checks=CHECKS, **roles)


def host_ms(ranks: int) -> float:
    """Return the host's work in a step beyond the passes, for a network of many tiny tensors."""
    model, steps = Model(partial(Waiting, 0.0)), range(1, 1 + STEPS)
    with rank_of(ranks, model, EqualPeers(ranks, lambda values: None)) as (rank, _):
        report = rank.train(block_of(steps, ranks), [*map(batch, steps)])
    network, arrays = model.build(), {"x": torch.tensor(batch(0).arrays["x"])}

    def passes() -> None:
        network.zero_grad()
        torch.autograd.backward(model.losses(network, arrays)["total"])

    step_s = np.median(np.diff([step.ended_s for step in report.steps]))
    return 1e3 * float(step_s - statistics.median(timed(passes) for _ in steps))


def count(build: Callable[[], nn.Module], ranks: int) -> Counts:
    """Take ordinary steps as one of so many ranks."""
    progress = [0]  # the values computed after each tensor of the current step
    sums: list[tuple[int, int]] = []  # the values computed so far, and those in the sum

    def on_call(values: Tensor) -> None:
        sums.append((progress[-1], len(values)))

    def arrived(parameter: Tensor) -> None:
        progress.append(progress[-1] + parameter.numel() * (1 + parameter.is_complex()))

    def hooked() -> nn.Module:
        network = build()
        for parameter in network.parameters():
            parameter.register_post_accumulate_grad_hook(arrived)  # type: ignore[no-untyped-call]
        return network

    with rank_of(ranks, Model(hooked), EqualPeers(ranks, on_call)) as (rank, buckets):
        calls = 0
        for step in range(1, 1 + STEPS):
            del progress[1:]
            sums.clear()
            report = rank.train(block_of(range(step, step + 1), ranks), [batch(step)])
            assert report.fault is None, report.fault
            calls += len(sums)
    total = progress[-1]
    passing = min(done for done in progress if done >= 0.9 * total)
    before = sum(size for done, size in sums[:buckets] if done < passing) / total
    after = sum(size for done, size in sums[:buckets] if done <= passing) / total
    exposed = sum(size for done, size in sums[:buckets] if done == total) / total
    return Counts(calls / STEPS, buckets, before, after, exposed)


def estimate(counts: Counts, ranks: int, compute_ms: float, own_ms: float) -> tuple[float, float]:
    """Return the milliseconds per step of Billow and of DDP, given the passes and `host_ms`."""
    latency_ms, pass_ms = LATENCY_MS * np.log2(ranks), 1e3 * GRADIENT_GB / MEMORY_GB_PER_S
    sum_ms = 1e3 * 2 * (ranks - 1) / ranks * GRADIENT_GB / RING_GB_PER_S
    backward_ms = 2 / 3 * compute_ms

    def exposed_ms(last: float) -> float:
        return max(last * sum_ms, sum_ms - backward_ms) + latency_ms

    # Both divide the gradient as they copy it, which reads and writes it once.
    shared_ms = compute_ms + 2 * pass_ms + OPTIMIZER_MS
    ddp_ms = shared_ms + exposed_ms(DDP_LAST_BUCKET)
    # Billow's host waits for the GPU, so none of its work counts as hidden. All of DDP's does.
    confirming_ms = latency_ms + LAUNCH_MS + pass_ms + own_ms
    step_ms = shared_ms + exposed_ms(max(counts.exposed, DDP_LAST_BUCKET)) + confirming_ms
    checked_ms = sum_ms + 5 * pass_ms  # without overlap, and with norms and sketches
    validation_ms = compute_ms / 3  # one forward pass of a batch's size
    return step_ms + (checked_ms + validation_ms) / MEASURE_EVERY, ddp_ms


def device_ms(work: DeviceWork | RobustCounts) -> float:
    """Return the time to launch and run some kernels. No two of these costs overlap."""
    memory_ms = 1e-6 * work.memory_bytes / MEMORY_GB_PER_S
    return work.kernels * KERNEL_MS + memory_ms + 1e-9 * work.flops / TFLOPS


def robust_ms(counts: RobustCounts, ranks: int, compute_ms: float, own_ms: float) -> float:
    """Return the milliseconds per step with the recommended setting, given the mean's `host_ms`."""
    leaving_node = (ranks - GPUS_PER_NODE) / (ranks - 1)
    sent_at_ms = -math.inf  # from the end of the backward pass
    for sent_bytes, to_come in counts.direct:
        sent_at_ms = max(sent_at_ms, -to_come * 2 / 3 * compute_ms)
        sent_at_ms += 2 * ranks * TRANSFER_MS + 1e-6 * sent_bytes * leaving_node / CARD_GB_PER_S
    ring_ms = 1e-6 * counts.ring_bytes / RING_GB_PER_S
    latency_ms = (counts.waits + counts.ring_calls) * LATENCY_MS * math.log2(ranks)
    network_ms = sent_at_ms + ring_ms + latency_ms
    calls_ms = (len(counts.direct) + counts.ring_calls) * LAUNCH_MS
    waits_ms = (counts.reads + counts.waits) * WAIT_MS
    validation_ms = compute_ms / 3 / MEASURE_EVERY
    added_ms = device_ms(counts) + network_ms + calls_ms + waits_ms + counts.host_ms + own_ms
    return compute_ms + validation_ms + OPTIMIZER_MS + added_ms


def soap_ms() -> dict[str, float]:
    """Return the mean time of `Soap` for a transformer of 100 million parameters, by phase."""
    with torch.device("meta"):
        network = nn.Sequential(*(nn.TransformerEncoderLayer(1024, 16, 4096) for _ in range(8)))
    optimizer = soap.Soap(network.parameters())
    for parameter in network.parameters():
        parameter.grad = torch.empty_like(parameter)
    optimizer.step()
    times_ms = []
    for _ in range(2):  # the second step decomposes the matrices, and the third does not
        with gpu_products(tf32=True), DeviceWork() as work:  # as in a learner
            optimizer.step()
        eigh_ms = sum(EIGH_MS * (side / 1024) ** 2 for side in work.decomposed)
        times_ms.append(device_ms(work) + 1e-9 * work.tf32_flops / TF32_TFLOPS + eigh_ms)
    refresh_ms, usual_ms = times_ms
    periods = {"before": soap.REFRESH_EVERY, "from": soap.LATE_REFRESH_EVERY}
    return {
        f"{phase} step {soap.LATE}": usual_ms + (refresh_ms - usual_ms) / period
        for phase, period in periods.items()
    }


def coordination_ms(ranks: int, *, quick: bool, robust: bool = False) -> float:
    """Return the CPU time per step of the busiest process that is not a learner.

    These processes work beside the learners, so a step takes at least this long. It is measured on
    a simulated cluster, with one box per GPU and output.
    """
    case = many_learners.Case(ranks // GPUS_PER_NODE, GPUS_PER_NODE, GPUS_PER_NODE, robust=robust)
    costs = many_learners.measure(case, rounds=1 if quick else 3)
    return max(costs.get(kind, 0.0) for kind in ("driver", *many_learners.NODE_PROCESSES))


def networks() -> dict[str, Callable[[], nn.Module]]:
    found: dict[str, Callable[[], nn.Module]] = {
        "U-Net": lambda: UNet(channels=2, dimensions=2, width=8, levels=4)
    }
    if importlib.util.find_spec("neuralop"):
        fno = importlib.import_module("neuralop.models").FNO
        sizes = {"in_channels": 2, "out_channels": 2, "hidden_channels": 32, "n_layers": 8}
        found["FNO"] = lambda: fno(n_modes=(16, 16), **sizes)
    return found


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the counts and the estimate."""
    torch.set_num_threads(1)
    rows, unet = [], networks()["U-Net"]
    for name, build in networks().items():
        counts = count(build, RANKS[0])
        for when, share in (("just before", counts.before), ("once", counts.after)):
            rows.append(row(f"{name}: under way {when} 90 % is computed", "%", 100 * share))
    of_soap = soap_ms()
    for ranks in RANKS[:2] if quick else RANKS:
        rows += _rows_for(ranks, count(unet, ranks), of_soap, quick=quick)
    show("Steps on many GPUs", rows, 2)
    return rows


def _rows_for(
    ranks: int, counts: Counts, of_soap: dict[str, float], *, quick: bool
) -> list[dict[str, Any]]:
    own_ms = host_ms(ranks)
    least_ms = coordination_ms(ranks, quick=quick)
    robust = robust_step.count(ranks, robust_step.VALUES // (100 if quick else 1))
    is_measured = ranks <= ROBUST_DRIVER_RANKS and not quick
    robust_least_ms = coordination_ms(ranks, quick=quick, robust=True) if is_measured else 0.0
    figures = robust._asdict()
    figures["direct_bytes"] = sum(sent for sent, _ in figures.pop("direct"))
    rows = [
        row(f"{ranks} GPUs: driver or ingest", "ms", least_ms),
        row(f"U-Net, {ranks} ranks, {counts.buckets} buckets", "calls", counts.calls),
        row(f"{TENSORS} tensors, {ranks} ranks: host's work", "ms", own_ms),
        *(row(f"robust rule, {ranks} ranks: {key}", "", n) for key, n in figures.items()),
    ]
    if is_measured:
        rows.append(row(f"robust rule, {ranks} GPUs: driver or ingest", "ms", robust_least_ms))
    for compute_ms in (100, 30):
        ours, ddp = estimate(counts, ranks, compute_ms, own_ms)
        with_rule = robust_ms(robust, ranks, compute_ms, own_ms)
        steps_ms = {
            "learners alone": ours,
            "the mean": max(ours, least_ms),
            "robust rule, learners alone": with_rule,
        }
        if is_measured:
            steps_ms["robust rule"] = max(with_rule, robust_least_ms)
        for phase, optimizer_ms in of_soap.items():
            steps_ms[f"Soap {phase}"] = max(ours - OPTIMIZER_MS + optimizer_ms, least_ms)
        case = f"model: {ranks} GPUs, passes of {compute_ms} ms"
        rows += [row(f"{case}, {name}", "ms", ms, "DDP", ddp) for name, ms in steps_ms.items()]
    return rows
