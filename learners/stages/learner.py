"""The actor that trains one stage."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import torch

from learners.networks import build_network, on_available_device, on_cpu, wants_gpu
from learners.peers.capabilities import interface_address
from learners.peers.transport import ExchangeFailed, fault_kind
from learners.protocols import Model, Optimizer
from learners.replica.pretrained import load_initial_weights
from learners.runtime.devices import describe_device
from learners.runtime.environment import deterministic_torch
from learners.stages.block import BlockRunner
from learners.stages.links import Links, TcpLinks
from learners.stages.optimizer import StageOptimizer, State
from learners.stages.stage import Stage
from learners.state.snapshots import view_weights
from workflow.averaging.blocks import Fault, FaultKind
from workflow.averaging.pipeline import INLINE, NonFinite, Split, StageBlock
from workflow.averaging.schemes import GroupSpec
from workflow.data.arrays.digests import digest_of
from workflow.data.types import Batch
from workflow.errors import ConfigError, PayloadLost, StreamError, add_context
from workflow.streams.sst.tuning import keep_freed_memory
from workflow.system.device_errors import is_device_error
from workflow.system.tracebacks import describe_error


class StageLearner:
    """Holds one stage's weights and optimizer state.

    The driver calls `load`, `listen` and `connect`, and then `train` for each block. After any
    failure it calls `roll_back` and starts again from the state of the last complete block.

    Args:
        model: Model plug-in.
        optimizer: Optimizer plug-in.
        seed: The run's seed.
        index: Which stage to hold.
        threads: Number of torch threads.
        device: "cpu" to leave this process's GPU unused.
    """

    def __init__(
        self,
        *,
        model: Model,
        optimizer: Optimizer,
        seed: int,
        index: int,
        threads: int = 1,
        device: Literal["cpu"] | None = None,
    ) -> None:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # deterministic cuBLAS
        model = on_available_device(model)
        names_gpu = on_cpu(model, instead_of=("cuda",)) is not model
        gpu = device is None and (wants_gpu(model) or names_gpu)
        self._device = torch.device("cuda" if gpu else "cpu")
        self._model, self._plugin, self._seed = on_cpu(model), optimizer, seed
        self._index, self._threads = index, threads
        self._stage: Stage | None = None
        self._links: Links | None = None
        self._running: tuple[BlockRunner, Iterator[int]] | None = None
        self._finished: tuple[int, Any] | None = None  # first step of a block, and its result
        self._error: Exception | None = None
        import torch._dynamo as _  # noqa: F401  # tracing needs it; peers should not wait for that

    def address(self, interface: str) -> str:
        """Return the address of one of this host's network interfaces."""
        return interface_address(interface)

    def load(self, split: Split, batch: Batch, state: State, extras: State) -> str:
        """Restore the stage, trace it for batches like the given one, and name its device."""
        self.roll_back()
        with deterministic_torch(self._threads):
            if self._stage is None:
                network = build_network(self._model, self._seed)
                load_initial_weights(self._model, network)  # may set constants too
                self._stage = Stage(self._model, network, split, self._index, device=self._device)
                self._optimizer = StageOptimizer(self._stage, self._plugin)
            self._optimizer.load_state(state, extras)
            self._stage.prepare(batch)
        return describe_device(self._device)

    def listen(self, group: GroupSpec, capacity: int) -> Any:
        """Return the endpoint for a new group. A peer may send `capacity` messages ahead."""
        if group.scheme == INLINE:
            self._links = Links(group)
        else:
            keep_freed_memory()  # page faults for each step's tensors are expensive
            self._links = TcpLinks(group, capacity)
        return self._links.endpoint

    def connect(self, endpoints: Sequence[Any]) -> Any:
        """Join the group. May return a `Fault`."""
        return self._attempt(lambda links: links.connect(endpoints))

    def roll_back(self, number: int = 0) -> None:
        """Leave the group and abandon the current block."""
        if self._links is not None:
            self._links.close()
        self._links = self._running = self._finished = None

    def reraise(self) -> None:
        """Raise the error of user code that ended the last block."""
        assert self._error is not None
        raise self._error

    def digest(self) -> str:
        """Hash the stage's weights."""
        return digest_of(view_weights(self._stage.network) if self._stage else {})

    def train(self, block: StageBlock, batches: Sequence[Batch]) -> Any:
        """Run a block on the micro-batches that are routed through this actor.

        Returns:
            A `StageReport` or `Fault`, followed by the two parts of `StageOptimizer.state`.
            Inline, the report is None while the actor waits for a peer; call all of them again.

        Raises:
            NonFinite: A loss or gradient is not finite.
            ConfigError: The model cannot be trained in stages.
        """
        if self._finished is not None and self._finished[0] == min(block.steps):
            return self._finished[1]
        with deterministic_torch(self._threads):
            result = self._attempt(lambda links: self._train(links, block, batches))
        return (result, None, None) if result is None or isinstance(result, Fault) else result

    def _train(self, links: Links, block: StageBlock, batches: Sequence[Batch]) -> Any:
        assert self._stage is not None
        if self._running is None:
            runner = BlockRunner(self._stage, self._optimizer, links, block, batches)
            self._running = runner, runner.run()
        if not all(map(links.wait, self._running[1])):
            return None
        report, began, self._running = self._running[0].report, time.perf_counter(), None
        states = self._optimizer.state()
        report.memory_bytes += sum(array.nbytes for state in states for array in state.values())
        if len(set(block.routes[self._index])) > 1:
            report.weights = self.digest()
        report.overhead_s = time.perf_counter() - began
        if links.group.scheme == INLINE:
            self._finished = min(block.steps), (report, *states)
        return report, *states

    def _attempt(self, work: Callable[[Links], Any]) -> Any:
        """Return the result of `work`. If it fails, disconnect so that no peer keeps waiting."""
        assert self._links is not None
        try:
            return work(self._links)
        except Exception as e:
            self.roll_back()
            if isinstance(e, ExchangeFailed | StreamError):
                return Fault(fault_kind(e), str(e))
            if isinstance(e, NonFinite | ConfigError | PayloadLost):
                raise
            if is_device_error(describe_error(e)):  # the driver replaces this actor
                raise
            add_context(e, f"Stage {self._index} failed.")
            self._error = e
            return Fault(FaultKind.ERROR, f"{type(e).__name__}: {e}"[:300])
