"""Count what one learner does in a step of the recommended robust rule, for `gpu_model`.

The learner is real. It runs the operations of a GPU on the CPU, beside a stand-in for NCCL and all
peers. Their gradients lie in a plane, so that mixing gives several distinct ones to trim. Among
noisy gradients it mostly gives one, which is cheaper.
"""

from __future__ import annotations

import statistics
import threading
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
from benchmarks.training.one_gpu import TENSORS
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.peers import chunks, worker
from learners.peers.distributed import NcclCollectives, ProcessGroupTransport
from learners.peers.phases.gram_sum import GramSum
from learners.reducers import mixed_trimmed_mean
from learners.runtime import devices
from learners.state import checksum
from workflow.averaging.blocks import Block, Checks, Contribution, StepReport
from workflow.averaging.exchange import Aggregation
from workflow.averaging.schemes import NCCL, GroupSpec
from workflow.data.types import Batch
from workflow.streams.sst.tuning import keep_freed_memory

VALUES = 10**8  # of a gradient
CHECKS = Checks(weights=True, gradients=True, accepted_norm=np.inf)
TIMED_STEPS = 21
READS = {"numpy", "tolist", "item", "__float__", "__int__", "__bool__"}


class RobustCounts(NamedTuple):
    """One step, without the passes of the model and without the optimizer's kernel."""

    kernels: int
    memory_bytes: float
    flops: float
    reads: int  # by the host, each of which waits for the GPU
    waits: int  # for NCCL
    ring_calls: int  # all-gathers
    ring_bytes: float
    host_ms: float  # of Python and NumPy in the all-reduce
    # The bytes of each all-to-all, and the share of the backward pass that is still to come then.
    direct: Sequence[tuple[float, float]]


class Layers(nn.Module):
    """Many tensors of one size, with zero gradients."""

    def __init__(self, values: int) -> None:
        super().__init__()
        self.weights = nn.ParameterList(
            torch.ones(values // TENSORS // 2 * 2) for _ in range(TENSORS)
        )
        self.unfinished: set[int] = set()  # the tensors that the backward pass has yet to reach
        for weight in self.weights:
            weight.register_post_accumulate_grad_hook(self._arrived)

    def forward(self, x: Tensor) -> Any:
        self.unfinished = {*map(id, self.weights)}
        for weight in self.weights:
            x = x + weight.sum()
        return 0 * x

    def _arrived(self, weight: Tensor) -> None:
        self.unfinished.remove(id(weight))


@dataclass(frozen=True)
class Model:
    values: int

    def needs(self) -> dict[str, tuple[int, ...]]:
        return {"x": ()}

    def build(self) -> Layers:
        return Layers(self.values)

    def losses(self, network: nn.Module, arrays: Any, generator: Any = None) -> dict[str, Tensor]:
        return {"total": network(arrays["x"]).sum()}


class EchoingPeers(NcclCollectives):
    """Billow's transport for NCCL, which is its own back end here, and counts the calls.

    Every peer returns what it was sent. All steps have the same values, so once is enough.
    """

    def __init__(self, group: GroupSpec, network: Layers) -> None:
        ProcessGroupTransport.__init__(self, group)
        self._in_nccl = threading.Lock()
        self._backend = self
        self._network = network
        self._known: dict[int, tuple[int, list[Tensor]]] = {}  # the bytes of a list, by its id
        self.reset()

    def reset(self) -> None:
        self.direct: list[tuple[int, float]] = []
        self.ring_bytes = self.ring_calls = self.waits = 0

    def connect(self, endpoints: Sequence[Any]) -> None:
        """Do nothing."""

    def abort(self) -> None:
        """Do nothing."""

    def _call(self, function: Callable[[], None]) -> None:
        function()

    def _timed_call(self, function: Callable[[], None]) -> None:
        self.waits += 1
        function()

    def _finish(self, transfer: Any) -> None:
        """It is complete at once."""

    def alltoall(self, incoming: list[Tensor], outgoing: list[Tensor]) -> None:
        if id(outgoing) not in self._known:
            self._known[id(outgoing)] = sum(values.nbytes for values in outgoing), outgoing
            with _disable_current_modes():
                for buffer, own in zip(incoming, outgoing, strict=True):
                    buffer.copy_(own if len(own) == len(buffer) else torch.zeros(()))
        to_come = len(self._network.unfinished) / TENSORS
        self.direct.append((self._known[id(outgoing)][0], to_come))

    def _allgather_base(self, out: Tensor, own: Tensor) -> None:
        self.ring_bytes += out.nbytes - own.nbytes
        self.ring_calls += 1
        with _disable_current_modes():
            out.view(-1, own.numel()).copy_(own)


class HostReads(TorchFunctionMode):
    count = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += getattr(func, "__name__", "") in READS
        return func(*args, **(kwargs or {}))


@contextmanager
def _learner(ranks: int, values: int) -> Iterator[SimpleNamespace]:
    """Yield functions that take a step or parts of it on a connected learner, and its peers."""
    points = np.random.default_rng(1).normal(size=(ranks, 2))
    gram, unpacked = points @ points.T, GramSum._unpacked
    learner = TorchLearner(name="0", model=Model(values), optimizer=Adam(lr=1e-6), seed=0)
    settings = Aggregation(
        rule=mixed_trimmed_mean, gradients=ranks, gram_chunks=ranks, momentum=0.8
    )
    rank = worker.Worker(learner, name="0", aggregation=settings)
    group = GroupSpec(
        scheme=NCCL, rank=0, size=ranks, addresses=("127.0.0.1",), timeout_s=60, secret=bytes(32)
    )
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

    def all_reduce() -> None:
        reduction: Any = rank._reduction
        reduction.begin(0, inputs, {"0": reduction.gradients[0]})
        reduction.finish(StepReport())

    def passes() -> None:
        network(torch.ones(1)).sum().backward()
        network.zero_grad()

    with ExitStack() as patches:
        for place, name, value in (
            (worker, "make_transport", lambda *_: peers),
            (devices, "is_on_host", lambda values: False),
            (GramSum, "_unpacked", lambda *given: (unpacked(*given), gram)[1]),
            (chunks, "BUCKET", values // chunks.MAX_BUCKETS // 2),  # as many as at the full size
            (torch.cuda, "current_stream", lambda device: None),
            (checksum, "SMALL_BYTES", 1),
        ):
            patches.enter_context(mock.patch.object(place, name, value))
        patches.callback(ProcessGroupTransport.close, peers)
        rank.warm_up(batch)
        rank.listen(group, learner.shape)
        fault = rank.connect([], None)
        assert fault is None, fault
        for _ in range(2):  # these allocate, and the first has no momentum
            step()
        yield SimpleNamespace(step=step, all_reduce=all_reduce, passes=passes, peers=peers)


def count(ranks: int, values: int = VALUES) -> RobustCounts:
    """Count a step with gradients of so many values, and scale its bytes to `VALUES`."""
    with _learner(ranks, values) as learner:
        with DeviceWork() as passes:
            learner.passes()
        with DeviceWork() as work, HostReads() as reads:
            learner.step()
        peers = learner.peers
    scale = VALUES / values
    return RobustCounts(
        kernels=work.kernels - passes.kernels,
        memory_bytes=scale * (work.memory_bytes - passes.memory_bytes),
        flops=scale * work.flops,
        reads=reads.count,
        host_ms=host_ms(ranks),
        direct=[(scale * sent, to_come) for sent, to_come in peers.direct],
        waits=peers.waits,
        ring_calls=peers.ring_calls,
        ring_bytes=scale * peers.ring_bytes,
    )


def host_ms(ranks: int) -> float:
    """Time the all-reduce of a tiny gradient that has all buckets.

    Only the operations on matrices (k, k) are large then. They are the GPU's, and are subtracted.
    """
    keep_freed_memory()  # as a learner does
    values = 2 * chunks.MAX_BUCKETS**2 * ranks
    with mock.patch.object(chunks, "ALIGNMENT", 1), _learner(ranks, values) as learner:
        whole_s = [timed(learner.all_reduce) for _ in range(TIMED_STEPS)]
        large_s = []
        for _ in range(TIMED_STEPS):
            with DeviceWork() as work:
                learner.all_reduce()
            large_s.append(work.large_s)
    return 1e3 * (statistics.median(whole_s) - statistics.median(large_s))
