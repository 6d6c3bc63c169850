"""The learner actor that runs blocks of training steps together with its peers."""

from __future__ import annotations

import importlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.batches import gathered
from learners.environment import deterministic_torch
from learners.learner import LAST_STEP, TorchLearner
from learners.peers.capabilities import capabilities
from learners.peers.direct import DirectAllReduce
from learners.peers.overlap import GradientCopier
from learners.peers.scheduled import ScheduledAllReduce
from learners.peers.shared_memory import ALIGN, SharedMemoryTransport
from learners.peers.transport import ExchangeTimeout, Transport
from learners.reducers.optimizer_shard import step_shard
from learners.reducers.rules import MANY, Mean
from workflow import plugins
from workflow.averaging import schemes
from workflow.averaging.blocks import Block, BlockReport, Contribution, Failure, StepReport
from workflow.averaging.plans import AllReducePlan
from workflow.protocols import Attack, Compression, Rule
from workflow.streams.tuning import keep_freed_memory
from workflow.types import Array, Batch, Update

TRANSPORTS = {
    schemes.GLOO: "learners.peers.distributed:GlooTransport",
    schemes.NCCL: "learners.peers.distributed:NcclTransport",
    schemes.MULTI_LINK: "learners.peers.multi_link:MultiLinkTransport",
}


def make_transport(group: schemes.GroupSpec, capacity: int) -> Transport:
    """Start listening with a group's scheme. Buffers will total at most `capacity` values."""
    if group.scheme == schemes.SHARED_MEMORY:
        return SharedMemoryTransport(group, capacity)
    transport: Transport = plugins.load(TRANSPORTS[group.scheme], "transport")(group)
    return transport


def make_peer(learner: type[TorchLearner], **arguments: Any) -> PeerLearner:
    """Construct a `PeerLearner` that also has the methods of a subclass of `TorchLearner`."""
    both: type[PeerLearner] = type(learner.__name__, (PeerLearner, learner), {})
    return both(**arguments)


class PeerLearner(TorchLearner):
    """A `TorchLearner` that also takes part in an all-reduce.

    The driver forms a group with `describe`, `listen` and `connect`, and then calls `train`
    repeatedly. After a failure on any member, it calls `roll_back` on all of them.

    Args:
        rule: Aggregation rule.
        gradients: Number of gradients per step, over all learners.
        voting: Whether several learners compute each gradient.
        compression: Sparsifies this learner's gradients.
        shard_attack: Corrupts the chunks that this learner aggregates, for experiments.
        **arguments: See `TorchLearner`.
    """

    def __init__(
        self,
        *,
        rule: Rule,
        gradients: int,
        voting: bool = False,
        compression: Compression | None = None,
        shard_attack: Attack | None = None,
        **arguments: Any,
    ) -> None:
        keep_freed_memory()  # page faults for each step's tensors are expensive
        super().__init__(**arguments)
        self._rule, self._gradients, self._voting = rule, gradients, voting
        self._compression, self._shard_attack = compression, shard_attack
        self._transport: Transport | None = None
        self._reduction: DirectAllReduce | ScheduledAllReduce | None = None
        self._copier: GradientCopier | None = None
        self._outgoing: list[Tensor] = []
        self._before: tuple[int, Mapping[str, Array]] | None = None  # block number and state
        if not isinstance(rule, Mean) or self.size >= MANY:  # compile before peers have to wait
            importlib.import_module("learners.reducers.kernels")
            rule(np.zeros((gradients, 1), np.float32))

    # ------------------------------------------------------------ the group

    def describe(
        self, address: str, interfaces: Sequence[str]
    ) -> tuple[schemes.Capabilities, int] | Failure:
        """Return this process's means of communication, and the size of a gradient."""
        if not self.size:
            return Failure("its lazy layers need one step to find their sizes")
        return capabilities(self.device, address, interfaces), self.size

    def listen(self, group: schemes.GroupSpec) -> Any:
        """Leave the previous group, and return the endpoint for a new one or a `Failure`."""
        self._disconnect()
        buffers = max(self._gradients, group.size) + 2

        def listen() -> Any:
            self._transport = make_transport(group, buffers * (self.size + ALIGN))
            return self._transport.endpoint

        return self._attempt(listen)

    def connect(self, endpoints: Sequence[Any], plan: AllReducePlan | None) -> Any:
        """Join the group, using the direct all-reduce if there is no plan. May return `Failure`."""
        return self._attempt(lambda: self._connect(endpoints, plan))

    def _connect(self, endpoints: Sequence[Any], plan: AllReducePlan | None) -> None:
        assert self._transport is not None
        self._transport.connect(endpoints)
        overlap = self._copier is None or self._copier.overlap
        self._copier = GradientCopier([*self._parameters.values()], overlap=overlap)
        if plan is not None:
            self._reduction = ScheduledAllReduce(
                self._transport, plan, size=self.size, compression=self._compression
            )
            return
        self._reduction = DirectAllReduce(
            self._transport,
            self._rule,
            size=self.size,
            parameters=self._layout.gradient_size,
            voting=self._voting,
            buffers=self.size - self._layout.buffer_offset,
        )
        if (attack := self._shard_attack) is not None:
            self._reduction.corrupt = lambda values, step: attack(
                values, step=step, rng=np.random.default_rng(step)
            )

    def roll_back(self, number: int) -> None:
        """Leave the group, and undo the block with this number if it was started."""
        self._disconnect()
        saved, state = self._before or (None, {})
        if saved == number and state[LAST_STEP] != self.last_step:
            self.load_state(state)
        self._before = None

    def _disconnect(self) -> None:
        if self._transport is not None:
            self._transport.close()
        self._transport, self._reduction, self._outgoing = None, None, []

    def _attempt(self, work: Callable[[], Any]) -> Any:
        """Return the result of `work`, or disconnect so that no peer waits and return why.

        An error in user code recurs, and is reported, when the driver repeats the step.
        """
        try:
            return work()
        except Exception as e:
            failure = Failure(f"{type(e).__name__}: {e}"[:300], isinstance(e, ExchangeTimeout))
        self._disconnect()
        return failure

    # ------------------------------------------------------------ training

    def train(
        self,
        block: Block,
        batches: Sequence[Batch],
        keys: Sequence[str] = (),
        values: Sequence[Any] = (),
        outputs: Sequence[str] = (),
    ) -> Any:
        """Run a block of steps.

        Args:
            block: The steps and their assignment.
            batches: This learner's micro-batches, in the order in which the block lists them.
            keys: Names of the aggregation state; see `workflow.aggregation.local`.
            values: That state before the block.
            outputs: The keys whose new values to return.

        Returns:
            A `BlockReport` or `Failure`, followed by the outputs if there are any.
        """
        carried = dict(zip(keys, values, strict=True))
        report = self._attempt(lambda: self._train(block, gathered(batches), carried))
        return (report, *(carried[key] for key in outputs)) if outputs else report

    def _train(
        self, block: Block, batches: Iterator[Batch], carried: dict[str, Any]
    ) -> BlockReport:
        transport, reduction, began = self._transport, self._reduction, time.perf_counter()
        assert transport is not None
        transport.timeout_s, transport.sent_bytes = block.timeout_s, 0
        self._before = None  # lets the new copy reuse its memory
        self._before = block.number, self.state()
        saved_s = time.perf_counter() - began
        if isinstance(reduction, DirectAllReduce):
            reduction.prepare(block)
        reports = []
        for step, inputs in block.steps.items():
            report = StepReport()
            update = self._aggregate(transport, step, inputs, batches, carried, report)
            if "weights/0" in carried:
                self._step_shards(transport, step, update, carried)
            else:
                self.last_step = step  # a step that fails halfway must be rolled back too
                self.step(step, update)
            report.lr, report.ended_s = self.lr, time.perf_counter() - began
            reports.append(report)
        weights = self.digest()
        total_s = time.perf_counter() - began
        return BlockReport(
            steps=reports,
            weights=weights,
            claims=reduction.claims if isinstance(reduction, DirectAllReduce) else {},
            sent_bytes=transport.sent_bytes,
            total_s=total_s,
            overhead_s=saved_s + total_s - reports[-1].ended_s,
            events=transport.events(),
        )

    def _aggregate(
        self,
        transport: Transport,
        step: int,
        inputs: Sequence[Contribution],
        batches: Iterator[Batch],
        carried: dict[str, Any],
        report: StepReport,
    ) -> Tensor:
        """Compute this learner's gradients of a step, and return the update."""
        reduction = self._reduction
        assert reduction is not None
        assert self._copier is not None
        names = [one.name for one in inputs if transport.group.rank in one.ranks]
        while len(self._outgoing) < len(names):
            self._outgoing.append(transport.allocate(self.size))
        own = dict(zip(names, self._outgoing, strict=False))
        ready = None
        if isinstance(reduction, DirectAllReduce):
            reduction.begin(step, inputs, own)
            ready = reduction.ready if reduction.overlaps and self._attack is None else None
        for name in names:
            began = time.perf_counter()
            backward = partial(self.backward, next(batches))
            terms = self._copier.fill(own[name], backward, ready if name == names[-1] else None)
            report.losses[name] = terms, time.perf_counter() - began
        began = time.perf_counter()
        if isinstance(reduction, DirectAllReduce):
            update = reduction.finish(report)
        else:
            update = reduction.mean(step, inputs, own, carried, report)
        report.busy_s = time.perf_counter() - began
        return update

    def _step_shards(
        self, transport: Transport, step: int, values: Tensor, carried: dict[str, Any]
    ) -> None:
        """Run the optimizer on this learner's shards, and exchange the new weights."""
        update = Update(
            step=step, values=values.numpy(), heard=(), missing=(), suspects={}, reason=""
        )
        rank, size = transport.group.rank, transport.group.size
        shards = range(sum(key.startswith("weights/") for key in carried))
        tensors: dict[int, list[Tensor]] = {peer: [] for peer in range(size)}
        for i in shards:
            weights = carried[f"weights/{i}"]
            if i % size == rank:
                with deterministic_torch(self._threads):
                    weights, carried[f"moments/{i}"] = step_shard(
                        self._plugin, weights | carried[f"moments/{i}"], update
                    )
            else:
                weights = {name: np.empty_like(array) for name, array in weights.items()}
            carried[f"weights/{i}"] = weights
            tensors[i % size] += [torch.from_numpy(weights[n]).view(-1) for n in sorted(weights)]
        own = tensors.pop(rank)
        transport.start(dict.fromkeys(tensors, own), tensors)()
        self.take_weights(step, [carried[f"weights/{i}"] for i in shards])
