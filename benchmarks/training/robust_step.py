"""Count what one learner does in a step of the recommended robust rule, for `gpu_model`.

The learner is real. It runs the operations of a GPU on the CPU, beside a stand-in for NCCL and all
peers. Their gradients lie in a plane, so that mixing gives several distinct ones to trim. Among
noisy gradients it mostly gives one, which is cheaper.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import _disable_current_modes

from benchmarks.common.rows import timed
from benchmarks.training.device_work import DeviceWork
from benchmarks.training.one_gpu import TENSORS, Ones
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.peers import chunks, distributed, worker
from learners.peers.phases.gram_sum import GramSum
from learners.peers.transport import Messages, Routes, Transport
from learners.reducers import mixed_trimmed_mean, tensors
from learners.state import checksum
from workflow.averaging.blocks import Block, Checks, Contribution
from workflow.averaging.exchange import Aggregation
from workflow.averaging.schemes import NCCL, GroupSpec
from workflow.types import Batch

VALUES = 10**8  # of a gradient
CHECKS = Checks(weights=True, gradients=True, accepted_norm=np.inf)
TIMED_STEPS = 9
READS = {"cpu", "tolist", "item", "__float__", "__int__", "__bool__"}


class RobustCounts(NamedTuple):
    """One step, without the passes of the model and without the optimizer's kernel."""

    kernels: int
    memory_bytes: float
    flops: float
    reads: int  # by the host, each of which waits for the GPU
    calls: int  # of NCCL
    transfers: int  # in its all-to-alls, to and from single peers
    waits: int  # for NCCL
    early_bytes: float  # sent straight to their receivers, during the backward pass
    late_bytes: float  # the same, once all gradients are complete
    ring_bytes: float  # in all-gathers
    host_ms: float  # Python and NumPy


class Layers(nn.Module):
    """Many tensors of one size, whose passes take no work."""

    def __init__(self, values: int) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.ones(values // TENSORS) for _ in range(TENSORS))
        self.unfinished = 0  # tensors in the backward pass
        for weight in self.weights:
            weight.register_post_accumulate_grad_hook(self._arrived)

    def forward(self, x: Tensor) -> Any:
        self.unfinished = TENSORS
        for weight in self.weights:
            x = Ones.apply(x.shape, weight) + x  # type: ignore[no-untyped-call]
        return x

    def _arrived(self, weight: Tensor) -> None:
        self.unfinished -= 1


@dataclass(frozen=True)
class Model:
    values: int

    def needs(self) -> dict[str, tuple[int, ...]]:
        return {"x": ()}

    def build(self) -> Layers:
        return Layers(self.values)

    def losses(self, network: nn.Module, arrays: Any, generator: Any = None) -> dict[str, Tensor]:
        return {"total": network(arrays["x"]).sum()}


class EchoingPeers(Transport):
    """Counts the calls that `NcclCollectives` would make. Every peer returns what it was sent."""

    def __init__(self, group: GroupSpec, network: Layers) -> None:
        super().__init__(group)
        self._network = network
        self.reset()

    def reset(self) -> None:
        self.counts = dict.fromkeys(RobustCounts._fields[4:-1], 0)
        self.own_s = 0.0  # spent in place of the peers

    def connect(self, endpoints: Sequence[Any]) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        raise NotImplementedError("NCCL takes only the collectives")

    def all_to_all(self, routes: Routes) -> Callable[[], Messages]:
        nothing = [torch.empty(0)] * self.group.size
        for place in range(routes.depth):  # the host's work before each call
            distributed._by_rank(routes.receive, place, [*nothing])
            distributed._by_rank(routes.send, place, [*nothing])
        sent = sum([one.nbytes for message in routes.send.values() for one in message])
        self.counts["early_bytes" if self._network.unfinished else "late_bytes"] += sent
        self.counts["calls"] += routes.depth
        self.counts["transfers"] += 2 * routes.depth * self.group.size
        self.counts["waits"] += 1
        with self._uncounted():
            for peer, buffers in routes.receive.items():
                for buffer, own in zip(buffers, [*routes.send[peer], *buffers], strict=False):
                    buffer.copy_(own) if len(own) == len(buffer) else buffer.zero_()
        return lambda: routes.receive

    def all_gather(self, out: Tensor, own: Tensor) -> Callable[[], None]:
        self.counts["ring_bytes"] += out.nbytes - own.nbytes
        self.counts["calls"] += 1
        self.counts["waits"] += 1
        with self._uncounted():
            out.view(-1, len(own)).copy_(own)
        return lambda: None

    @contextmanager
    def _uncounted(self) -> Iterator[None]:
        began = time.perf_counter()
        with _disable_current_modes():
            yield
        self.own_s += time.perf_counter() - began


class HostReads(TorchFunctionMode):
    count = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += getattr(func, "__name__", "") in READS
        return func(*args, **(kwargs or {}))


@contextmanager
def _learner(ranks: int, values: int) -> Iterator[SimpleNamespace]:
    """Yield the functions `step` and `passes` of a connected learner, and its `peers`."""
    points = np.random.default_rng(1).normal(size=(ranks, 2))
    gram, unpacked = points @ points.T, GramSum._unpacked
    learner = TorchLearner(name="0", model=Model(values), optimizer=Adam(lr=1e-6), seed=0)
    settings = Aggregation(
        rule=mixed_trimmed_mean, gradients=ranks, gram_chunks=ranks, momentum=0.8
    )
    rank = worker.Worker(learner, name="0", aggregation=settings)
    group = GroupSpec(scheme=NCCL, rank=0, size=ranks, addresses=(), timeout_s=60, secret=b"0")
    network: Any = learner._network
    peers = EchoingPeers(group, network)
    arrays = {"x": np.ones(1, np.float32)}
    batch = Batch(step=0, part=0, seed=0, arrays=arrays, sample_keys=(), from_now=0)
    inputs = [Contribution(str(i), i, (i,)) for i in range(ranks)]
    roles: dict[str, Any] = {"aggregators": (*range(ranks),), "replicas": 2, "timeout_s": 60}

    def step() -> None:
        peers.reset()
        steps = {learner.last_step + 1: inputs}
        block = Block(number=0, steps=steps, checks=CHECKS, hashed=False, **roles)
        rank._prepare_reduction(block)
        taken = worker.complete(rank._step(peers, block, min(steps), iter([batch])))
        assert not taken.skipped, taken.skipped

    def passes() -> None:
        network(torch.ones(1)).sum().backward()
        network.zero_grad()

    with ExitStack() as patches:
        for place, name, value in (
            (worker, "make_transport", lambda *_: peers),
            (tensors, "is_on_host", lambda values: False),
            (GramSum, "_unpacked", lambda *given: (unpacked(*given), gram)[1]),
            (chunks, "BUCKET", values // chunks.MAX_BUCKETS // 2),  # as many as at the full size
            (checksum, "SMALL_BYTES", 1),
        ):
            patches.enter_context(mock.patch.object(place, name, value))
        rank.warm_up(batch)
        rank.listen(group, learner.shape)
        fault = rank.connect([], None)
        assert fault is None, fault
        step()  # the first one allocates, and has no momentum
        yield SimpleNamespace(step=step, passes=passes, peers=peers)


def count(ranks: int, values: int = VALUES) -> RobustCounts:
    """Count a step with gradients of so many values, and scale its bytes to `VALUES`."""
    with _learner(ranks, values) as learner:
        with DeviceWork() as passes:
            learner.passes()
        with DeviceWork() as work, HostReads() as reads:
            learner.step()
        counts = learner.peers.counts
    scale = VALUES / values
    return RobustCounts(
        kernels=work.kernels - passes.kernels,
        memory_bytes=scale * (work.memory_bytes - passes.memory_bytes),
        flops=scale * work.flops,
        reads=reads.count,
        host_ms=host_ms(ranks),
        **{name: n * scale if name.endswith("bytes") else n for name, n in counts.items()},
    )


def host_ms(ranks: int) -> float:
    """Time steps with the smallest gradient that has all buckets, less the GPU's share of them."""
    smallest = 2 * chunks.MAX_BUCKETS * chunks.ALIGNMENT * ranks
    with _learner(ranks, smallest) as learner:
        times_s = []
        for _ in range(TIMED_STEPS):
            with DeviceWork() as work:
                learner.step()
            step_s = timed(learner.step) - learner.peers.own_s
            times_s.append(step_s - work.large_s - timed(learner.passes))
    return 1e3 * statistics.median(times_s)
