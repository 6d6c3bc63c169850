"""The actor that runs blocks of training steps as one rank of a group: a learner or a reducer."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.attacks import Equivocate
from learners.data.batches import gathered
from learners.data.prefetch import Prefetcher
from learners.learner import LARGE, TorchLearner
from learners.networks import global_rng_preserved
from learners.peers.adapters import Adapter, adapt, copy_gradient
from learners.peers.agreement import AllGather, Disagreement
from learners.peers.capabilities import capabilities
from learners.peers.checksums import CheckedTransport
from learners.peers.collective import CollectiveMean
from learners.peers.direct import DirectAllReduce
from learners.peers.equivocation import Equivocator
from learners.peers.gathered_mean import GatheredMean
from learners.peers.in_process import InProcessTransport
from learners.peers.optimizer_shards import step_shards
from learners.peers.overlap import Ready
from learners.peers.phases.momentum import Momentum
from learners.peers.reducer_ranks import PluginAllReduce, ShardedPluginAllReduce
from learners.peers.reduction import Compute, Reduction
from learners.peers.scheduled import ScheduledAllReduce
from learners.peers.shared_memory import ALIGN, SharedMemoryTransport
from learners.peers.sole import SoleGradient
from learners.peers.step_checks import StepChecker, StepRefused, gradient_square
from learners.peers.transport import (
    ExchangeFailed,
    Exchanges,
    Transport,
    complete,
    exchange_chunks,
    exchange_into,
    fault_kind,
)
from learners.reducers.rules import MANY, Mean
from learners.reducers.voted import distances
from learners.runtime.environment import fingerprint
from learners.runtime.gpu_use import GpuSampler
from workflow.averaging import schemes, step_table
from workflow.averaging.blocks import (
    Block,
    BlockReport,
    CarriedKeys,
    Contribution,
    Fault,
    FaultKind,
    GradientShape,
    RankDescription,
    StepReport,
    checked_norm,
    momentum_key,
)
from workflow.averaging.exchange import GATHERED_VALUES, Aggregation, Method, method_of
from workflow.averaging.plans import AllReducePlan, Replica
from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import Attack
from workflow.data.types import Array, Batch, Gradient
from workflow.errors import ConfigError, NodeLost, PayloadLost, StreamError
from workflow.streams.sst.tuning import keep_freed_memory, release_freed_memory
from workflow.system.device_errors import is_device_error
from workflow.votes.ballots import BallotReport, Basis

NO_STATE = CarriedKeys()
LINGER_S = 0.3  # after a dispute, for the peers to find it too, as the driver needs their digests
DIRECT_VARIANTS: Mapping[Method, type[DirectAllReduce]] = {
    Method.GATHERED_MEAN: GatheredMean,
    Method.PLUGIN: PluginAllReduce,
    Method.SHARDED_PLUGIN: ShardedPluginAllReduce,
}

Arrays = Mapping[str, Array]
# A report, or None while an inline rank waits for its peers. Carried state follows it as payloads.
TrainResult = BlockReport | None | tuple[BlockReport | None, *tuple[Arrays, ...]]


def make_transport(group: schemes.GroupSpec, capacity: int) -> Transport:
    """Start listening with a group's scheme. Buffers will total at most `capacity` values."""
    if group.scheme == schemes.SHARED_MEMORY:
        return SharedMemoryTransport(group, capacity)
    if group.scheme == schemes.IN_PROCESS:
        return InProcessTransport(group)
    if group.scheme == schemes.MULTI_LINK:
        from learners.peers.links.multi_link import MultiLinkTransport

        return MultiLinkTransport(group)
    from learners.peers.distributed import GlooTransport, NcclCollectives

    return NcclCollectives(group) if group.scheme == schemes.NCCL else GlooTransport(group)


def start_worker(
    *, use: Callable[..., Any] | None, arguments: Mapping[str, Any], inline: bool, **options: Any
) -> Worker:
    """Construct `use(**arguments)`, if given, and a `Worker` around it."""
    if not inline:
        keep_freed_memory()  # page faults for each step's tensors are expensive
    wrapped = None if use is None else use(**arguments)
    attack = arguments.get("attack")
    equivocation = attack if isinstance(attack, Equivocate) else None
    return Worker(
        wrapped, attacks=bool(attack), equivocation=equivocation, remote=not inline, **options
    )


class Worker:
    """Wraps a learner, or a reducer's plug-in, to which it passes all other calls.

    The driver forms a group with `describe`, `listen` and `connect`, and then calls `train`
    repeatedly. After a fault on any rank, it calls `roll_back` on all of them.

    Args:
        wrapped: The learner, the `reducer.use` instance, or None.
        name: Actor name.
        aggregation: The run's settings.
        reducer: Whether this rank computes no gradients.
        attacks: Whether the learner has an attack.
        remote: Whether each result is serialised before the next call.
        shard_attack: Corrupts the chunks that this rank aggregates, for experiments.
        equivocation: Corrupts the gradients that it sends to some peers, for the same.
    """

    def __init__(
        self,
        wrapped: Any,
        *,
        name: str,
        aggregation: Aggregation,
        reducer: bool = False,
        attacks: bool = False,
        remote: bool = False,
        shard_attack: Attack | None = None,
        equivocation: Equivocate | None = None,
    ) -> None:
        self.wrapped = wrapped
        self.name = name
        self._remote = remote
        self._aggregation = aggregation
        self._shard_attack = shard_attack
        self._equivocation = equivocation
        self._learner: Adapter | None = None if reducer else adapt(wrapped, name, attacks=attacks)
        device = self._learner.device if self._learner else torch.device("cpu")
        self._gpu = GpuSampler(device)
        self._prefetcher = Prefetcher(device) if device.type == "cuda" else None
        self._momentum = Momentum(aggregation.momentum)

        # Of the current group:
        self._transport: Transport | None = None
        self._channel: Transport | None = None  # the same, with any checksums
        self._reduction: Reduction | None = None
        self._checker = StepChecker()
        self._outgoing: list[Tensor] = []  # the gradient that tests a link

        # Of the current or last block:
        self._running: Exchanges[Any] | None = None
        self._carried: dict[str, Any] = {}
        self._before: tuple[int, Arrays] | None = None  # an atomic block's number, and prior state
        self._residuals_before: dict[str, Tensor] = {}  # the momentum before the same block
        self._error: Exception | None = None
        self._finished: int | None = None  # the last block, if a queued one may follow it
        self._updating = False
        self._computing: int | None = None  # the micro-batch
        self._resumed_at = 0.0  # when the current call began
        self._busy_s = 0.0  # spent in its earlier calls, inline

        if isinstance(wrapped, TorchLearner):
            wrapped.strict = aggregation.exact and wrapped.device.type == "cuda"
        self._load_kernels(wrapped.size if isinstance(wrapped, TorchLearner) else 0)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("wrapped"), name)

    # ------------------------------------------------------------ the group

    def warm_up(self, example: Any) -> None:
        """Pay for the first backward pass, and any compilation, before peers have to wait.

        The micro-batch may come in a list, which leaves gathering it to the learner: one copy less.
        """
        try:
            self.try_gradient(example[0] if isinstance(example, list) else example)
        except Exception as e:  # any other error recurs, and is reported, in a block
            if is_device_error(f"{type(e).__name__}: {e}"):
                raise

    def try_gradient(self, batch: Any) -> None:
        """Compute a gradient and discard it."""
        if self._learner is not None:
            with self._trying(batch) as whole:
                self._learner.warm_up(whole)

    @contextmanager
    def _trying(self, example: Any) -> Iterator[Batch]:
        """Yield a micro-batch for gradients that belong to no training step."""
        batch = next(gathered([example]))
        is_torch = isinstance(self.wrapped, TorchLearner)
        with self.wrapped.trying(batch) if is_torch else nullcontext():
            yield batch

    def gradient_norm(self, batch: Any) -> float:
        """Compute a gradient, and return its `checked_norm`."""
        assert self._learner is not None
        shape = self._learner.shape(batch, None)
        out = torch.empty(shape.size, device=self._learner.device)
        with self._trying(batch) as whole:
            terms, _ = self._learner.gradient(whole, self.name, out, None)
        return checked_norm(terms["total"], float(gradient_square(out, shape.buffers)))

    def repeat(self, example: Any) -> str:
        """See `Adapter.repeat`."""
        if self._learner is None:
            return ""
        with self._trying(example) as batch:
            return self._learner.repeat(batch)

    def try_optimizer(self) -> str:
        """Return a digest of how this machine rounds updates, or "" if that is unknown."""
        if isinstance(self.wrapped, TorchLearner):
            with suppress(Exception):  # any error of the optimizer recurs in a block
                return self.wrapped.try_optimizer()
        return ""

    def describe(
        self, address: str, interfaces: Sequence[str], example: Any, known: GradientShape | None
    ) -> RankDescription:
        """Return this process's means of communication, and its learner's gradient layout.

        Args:
            address: Of this rank's node.
            interfaces: The network interfaces to use instead of that address.
            example: A micro-batch, from which a lazy model finds its sizes.
            known: The layout that an earlier group had.
        """
        if self._learner is None:
            return RankDescription(capabilities(torch.device("cpu"), address, interfaces), None)
        shape = self._learner.shape(example, known)
        offered = capabilities(self._learner.device, address, interfaces)
        tampers = bool(self._equivocation or self._shard_attack)
        environment = fingerprint(str(self._learner.device), self._aggregation.threads)
        return RankDescription(replace(offered, tampers=tampers), shape, environment)

    def listen(self, group: schemes.GroupSpec, shape: GradientShape) -> Any:
        """Leave the previous group, and return the endpoint for a new one or a `Fault`."""
        self._disconnect()
        self._shape = shape
        self._load_kernels(shape.size)
        # Shared memory is allocated at once: for all gradients, the results and the small messages.
        count = self._aggregation.gradients
        buffers = max(count, group.size) + 2
        if self._equivocation:
            buffers += count
        messages = 64 * (count + 1) * (count + group.size) + 8 * GATHERED_VALUES
        messages += 64 * self._aggregation.gram_chunks * (count * (count + 1) + 2 * group.size)
        capacity = buffers * (shape.size + ALIGN) + messages

        def listen() -> Any:
            if self._method(group, scheduled=False) is Method.SOLE:
                self._transport = InProcessTransport(group)
            else:
                self._transport = make_transport(group, capacity)
            return self._transport.endpoint

        return self._attempt(listen)

    def _method(self, group: schemes.GroupSpec, *, scheduled: bool) -> Method:
        return method_of(
            self._aggregation,
            group.scheme,
            collective=group.collective,
            scheduled=scheduled,
            ranks=group.size,
            size=self._shape.size,
        )

    def connect(
        self, endpoints: Sequence[Any], plan: AllReducePlan | None, replicas: Sequence[Replica] = ()
    ) -> Fault | None:
        """Join the group, or return why that failed.

        Args:
            endpoints: The results of `listen`, by rank.
            plan: The schedule of partial sums, or None for the direct all-reduce.
            replicas: See `ScheduledAllReduce`.
        """
        return self._attempt(lambda: self._connect(endpoints, plan, replicas))

    def _connect(
        self, endpoints: Sequence[Any], plan: AllReducePlan | None, replicas: Sequence[Replica]
    ) -> None:
        transport = self._transport
        assert transport is not None
        transport.connect(endpoints)
        self._checker = StepChecker(None if self._learner is None else self._learner.checksum)
        self._checker.buffers = self._shape.buffers
        settings = self._aggregation
        # The digests of scheduled replicas would not show which link damaged a partial sum.
        self._channel = _checked(transport) if settings.needs_checksums or replicas else transport
        method = self._method(transport.group, scheduled=plan is not None)
        if type(self.wrapped) is TorchLearner:  # a sole one leaves them to its review
            self.wrapped.reads_losses = method is not Method.SOLE
        if method is Method.SOLE and self._learner is not None:
            self._reduction = SoleGradient(self._shape, self._learner.device)
        elif method is Method.COLLECTIVE_MEAN:
            self._reduction = CollectiveMean(transport, self._shape)
        elif plan is not None:
            self._reduction = ScheduledAllReduce(
                self._channel,
                plan,
                size=self._shape.size,
                compression=settings.compression,
                replicas=replicas,
            )
        else:
            kind = DIRECT_VARIANTS.get(method, DirectAllReduce)
            self._reduction = self._direct_all_reduce(kind, self._channel)
        if method is Method.DIRECT and transport.group.scheme == schemes.NCCL:
            complete(AllGather(transport)(np.zeros(1)))  # each pair connects at its first transfer
        if self._shard_attack is not None:
            self._reduction.corrupt = partial(_corrupt, self._shard_attack)

    def _direct_all_reduce(
        self, kind: type[DirectAllReduce], transport: Transport
    ) -> DirectAllReduce:
        settings = self._aggregation
        reduction = kind(
            transport,
            settings.rule,
            voting=settings.voting,
            size=self._shape.size,
            parameters=self._shape.parameters,
            buffers=self._shape.buffers,
            gram_chunks=settings.gram_chunks,
            momentum=self._momentum if settings.momentum else None,
        )
        if isinstance(reduction, PluginAllReduce):
            reduction.plugin = self.wrapped
        if self._equivocation is not None:
            reduction.equivocator = Equivocator(self._equivocation, transport)
        reduction.corrupt_replicas = self._learner is None
        return reduction

    def roll_back(self, number: int) -> None:
        """Leave the group, and undo the block with this number if it was atomic."""
        self._disconnect()
        self._running = None
        before = self._before
        self._before = None
        if before is not None:
            saved_number, state = before
            if saved_number == number:
                self.wrapped.load_state(state)
                self._momentum.residuals = self._residuals_before

    def _load_kernels(self, size: int) -> None:
        """Compile the mean of large gradients now, while no peer waits for this rank."""
        rule = self._aggregation.rule
        count = self._aggregation.gradients
        if isinstance(rule, Mean) and size * count >= MANY:
            import learners.reducers.kernels  # noqa: F401
        elif not isinstance(rule, Mean):  # a user's rule may compile too
            rule(np.zeros((count, 1), np.float32))

    def _disconnect(self) -> None:
        if self._transport is not None:
            self._transport.close()
        self._transport = None
        self._channel = None
        self._reduction = None
        self._outgoing = []

    def _attempt[Result](self, work: Callable[[], Result]) -> Result | Fault:
        """Return the result of a step of the handshake, or leave the group and return why."""
        try:
            return work()
        except ConfigError:
            raise
        except Exception as e:  # the back ends raise errors of many types
            self._disconnect()
            if is_device_error(f"{type(e).__name__}: {e}"):
                raise
            return _exchange_fault(e)

    # ------------------------------------------------------------ training

    def train(
        self,
        block: Block,
        batches: Sequence[Any],
        keys: CarriedKeys = NO_STATE,
        values: Sequence[Arrays] = (),
    ) -> TrainResult:
        """Run a block of steps.

        The ranks of an inline run share one thread. Their report is None whenever they would have
        to wait for a peer, and the driver then calls all of them again with the same arguments.

        Args:
            block: The steps and their assignment.
            batches: This rank's micro-batches or voted gradients, in the order of the block.
            keys: Names the state that passes from block to block.
            values: That state before the block, in the order of `keys.inputs`.

        Returns:
            The report. If there are `keys.outputs`, a tuple of the report and their new values.
        """
        if self._running is None:
            self._carried = dict(zip(keys.inputs, values, strict=True))
            self._momentum.load(self._carried)
            self._running = self._train(block, batches)
            self._busy_s = 0.0
        report: BlockReport | None = self._advance()
        if not keys.outputs:
            return report
        return report, *(self._carried.get(key, {}) for key in keys.outputs)

    def _advance(self) -> Any:
        """Return the result of the running exchanges or, inline, None at their next wait."""
        transport = self._transport
        takes_turns = isinstance(transport, InProcessTransport) and transport.group.size > 1
        running = self._running
        assert running is not None
        self._running = None  # unless it pauses below
        self._resumed_at = time.perf_counter()
        is_seeded = type(self.wrapped) is TorchLearner and not takes_turns
        try:
            with global_rng_preserved(for_block=True) if is_seeded else nullcontext():
                next(running)
                while not takes_turns:
                    next(running)
        except StopIteration as end:
            return end.value
        self._running = running
        self._busy_s += time.perf_counter() - self._resumed_at
        return None

    def reraise(self) -> None:
        """Raise the error of user code that ended the last block."""
        assert self._error is not None
        raise self._error

    def _train(self, block: Block, items: Sequence[Any]) -> Exchanges[BlockReport]:
        began = time.perf_counter()
        transport = self._transport
        missed_previous = block.queued and self._finished != block.number - 1
        self._finished = None
        if transport is None or missed_previous:
            return BlockReport(fault=Fault(FaultKind.DISCONNECTED, "it has left the group"))
        self._begin_block(transport, block, idle=not items)
        saving_s = time.perf_counter() - began

        reports: list[StepReport] = []
        fault = None
        objection = None
        cause = ""
        first_checksum = 0.0
        try:
            self._prepare_reduction(block)
            if block.checks.first_weights:
                first_checksum = float(self._checker.checksum())
            take_steps = partial(self._steps, transport, block, items, reports, began)
            if review := self._review_afterwards(block, items, reports):
                with review:
                    yield from take_steps()
            if not reports:
                yield from take_steps()
        except StepRefused as e:
            objection = e.objection
            if objection.checksums and items:
                cause = self._cause_of_divergence(transport, block, items[0])
        except Exception as e:
            if isinstance(e, Disagreement) and block.traced and self._remote:
                time.sleep(LINGER_S)
            self._disconnect()  # so that no peer keeps waiting
            fault = self._fault(e)
        stopped = time.perf_counter()

        readable = fault is None or not fault.spoils_state()
        hashed = self._learner is not None and block.hashed and readable
        weights = self.wrapped.digest() if hashed else ""
        is_mean = self._aggregation.is_mean and transport.group.collective
        is_large = is_mean and transport.group.size > step_table.MANY_RANKS
        result = BlockReport(
            steps=step_table.tabulate(reports) if is_large else reports,
            fault=fault,
            objection=objection,
            cause=cause,
            weights=weights,
            checksum=float(self._checker.checksum()) if readable else 0.0,
            first_checksum=first_checksum,
            sent_bytes=transport.sent_bytes,
            total_s=time.perf_counter() - began,
            overhead_s=saving_s + time.perf_counter() - stopped,
            working_s=self._busy_s + stopped - self._resumed_at - transport.waited_s,
            events=transport.events() + self._gpu.events(),
        )
        if reports and result.goes_on(len(block.steps)):
            self._finished = block.number
        return result

    def _review_afterwards(
        self, block: Block, items: Sequence[Any], reports: list[StepReport]
    ) -> AbstractContextManager[None] | None:
        """Return the context in which a sole learner reads nothing, if its steps can be undone."""
        sole = self._reduction
        if not (isinstance(sole, SoleGradient) and sole.expects_regular_steps):
            return None
        if type(self.wrapped) is not TorchLearner or block.shards or isinstance(items[0], Gradient):
            return None
        restore = self.wrapped.savepoint()
        if restore is None:
            return None

        def roll_back() -> None:
            self._updating = True
            restore()
            self._updating = False
            self._computing = None

        return sole.reviewing_afterwards(reports, roll_back)

    def _steps(
        self,
        transport: Transport,
        block: Block,
        items: Sequence[Any],
        reports: list[StepReport],
        began: float,
    ) -> Exchanges[None]:
        """Take the steps of a block up to one that is skipped, and add their reports."""
        batches = self._load(items)
        for step in block.steps:
            if reports:  # inline, the peers update first, so that an abort finds equal weights
                yield
            carried = {**self._carried}
            try:
                report = yield from self._step(transport, block, step, batches)
            except StepRefused:
                self._carried = carried
                raise
            report.ended_s = time.perf_counter() - began
            reports.append(report)
            if report.skipped:
                break

    def _cause_of_divergence(self, transport: Transport, block: Block, example: Any) -> str:
        """Return how the model itself makes the learners' weights differ, or ""."""
        inputs = next(iter(block.steps.values()))
        learners = set(range(transport.group.size)) - set(block.aggregators * block.reducers)
        passes = [sum(rank in one.ranks + one.auditors for one in inputs) for rank in learners]
        try:
            self.wrapped.require_equal_writes(next(gathered([example])), passes)
        except Exception as e:  # any other error, as of another class of learner, shows nothing
            return str(e) if isinstance(e, ConfigError) else ""
        return ""

    def _begin_block(self, transport: Transport, block: Block, *, idle: bool) -> None:
        """Reset the counters, and save the state that an atomic block may have to return to."""
        transport.timeout_s = block.timeout_s
        if idle:
            transport.timeout_s = max(block.timeout_s, block.idle_timeout_s)
        transport.sent_bytes = 0
        transport.waited_s = 0.0
        self._updating = False
        self._computing = None
        self._before = None
        if block.atomic and self._learner is not None:
            self._before = (block.number, self.wrapped.state())
            self._residuals_before = copy.deepcopy(self._momentum.residuals)

    def _load(self, items: Sequence[Any]) -> Iterator[Any]:
        """Return a block's voted gradients, or its micro-batches as they are assembled."""
        if items and isinstance(items[0], Gradient):
            return iter(items)
        return gathered(items, self._prefetcher)

    def _prepare_reduction(self, block: Block) -> None:
        reduction = self._reduction
        assert reduction is not None
        self._checker.checks = block.checks
        self._checker.first_step = min(block.steps, default=0)
        reduction.checker = self._checker
        reduction.carried = None if self._aggregation.compression is None else self._carried
        reduction.prepare(block)

    def _step(
        self, transport: Transport, block: Block, step: int, batches: Iterator[Any]
    ) -> Exchanges[StepReport]:
        """Compute this rank's gradients, aggregate them with the others, and apply the update."""
        report = StepReport()
        drawn: dict[str, Batch] = {}  # the collective mean may compute a gradient twice

        def compute(
            gradient: Contribution, out: Tensor, ready: Ready | None, weight: float = 1.0
        ) -> None:
            assert self._learner is not None
            name = gradient.name
            if name not in drawn:
                drawn[name] = next(batches)
            self._computing = gradient.part
            began = time.perf_counter()
            terms, problem = self._learner.gradient(drawn[name], name, out, ready, weight)
            self._computing = None
            report.losses[name] = (terms, time.perf_counter() - began)
            if problem:
                report.problems[name] = problem

        assert self._reduction is not None
        rank = transport.group.rank
        voted = [
            one for one in block.steps[step] if one.digest and rank in one.ranks + one.auditors
        ]
        fill = _winners(voted, batches, report) if voted else compute
        update = yield from self._reduction.step(step, fill, report)
        if update is not None:
            yield from self._apply(transport, block, step, update, report)
        return report

    def _apply(
        self, transport: Transport, block: Block, step: int, update: Tensor, report: StepReport
    ) -> Exchanges[None]:
        """Change the learner's weights, with its own optimizer or with the group's shards."""
        settings = self._aggregation
        if block.shards:
            assert settings.optimizer is not None
            assert self._channel is not None
            weights = yield from step_shards(
                self._channel,
                block,
                step,
                update,
                self._carried,
                settings.optimizer,
                settings.threads,
            )
            if self._learner is not None:
                self.wrapped.take_weights(step, weights)
        elif self._learner is not None:
            names = [gradient.name for gradient in block.steps[step]]
            all_used = self._reduction is not None and self._reduction.all_used
            if isinstance(self.wrapped, TorchLearner):
                self.wrapped.rate_factor = block.rate_factors.get(step, 1.0)
            self._updating = True
            report.lr = self._learner.apply(step, update, names, all_used=all_used)
            self._updating = False

    def _fault(self, error: Exception) -> Fault:
        if isinstance(error, PayloadLost):
            return Fault(FaultKind.INPUT_LOST, str(error))
        if isinstance(error, NodeLost):
            raise error
        if isinstance(error, ExchangeFailed | StreamError):
            return _exchange_fault(error)
        self._error = error
        kind = FaultKind.UPDATE_ERROR if self._updating else FaultKind.ERROR
        return Fault(kind, f"{type(error).__name__}: {error}"[:300], part=self._computing)

    # ------------------------------------------------------------ testing a link

    def listen_for_test(
        self, group: schemes.GroupSpec | None, shape: GradientShape, example: Any
    ) -> Any:
        """Like `listen`, for a part of the group, or none. Also compute a gradient to send."""
        self._disconnect()
        endpoint = None if group is None else self.listen(group, shape)
        if self._transport is not None:
            self._outgoing = [self._transport.allocate(shape.size).zero_()]
            if self._learner is not None:
                with suppress(Exception), self._trying(example) as batch:  # it tests only the link
                    self._learner.gradient(batch, self.name, self._outgoing[0], None)
        return endpoint

    def test_link(self, endpoints: Sequence[Any]) -> str | Fault | None:
        """Exchange that gradient with the peer. Return "" or a `Fault`; None as in `train`."""
        if self._running is None:
            self._running = self._test_link(endpoints)
        result: str | Fault | None = self._advance()
        return result

    def _test_link(self, endpoints: Sequence[Any]) -> Exchanges[str | Fault]:
        transport = self._transport
        if transport is None:
            return ""
        peer = 1 - transport.group.rank
        gradient = self._outgoing[0]
        try:
            transport.connect(endpoints)
            if transport.group.collective and self._aggregation.is_mean:
                yield from CollectiveMean(transport, self._shape).add(gradient)
            elif transport.group.collective:
                yield from exchange_chunks(transport, gradient)
            else:
                receive = {peer: [torch.empty_like(gradient)]}
                yield from exchange_into(_checked(transport), {peer: [gradient]}, receive)
        except Exception as e:  # the back ends raise errors of many types
            self._disconnect()
            return _exchange_fault(e)
        return ""

    # ------------------------------------------------------------ outside blocks

    def state(self, *shares: Any) -> Any:
        """Return the learner's state, without a copy where serialisation makes one anyway."""
        if self._updating:  # as after Ctrl-C in an inline run
            raise NodeLost(f"{self.name}: its update was interrupted")
        learner = self.wrapped
        plain = isinstance(learner, TorchLearner) and type(learner).state is TorchLearner.state
        return learner.view_state(*shares) if plain and self._remote else learner.state(*shares)

    def momentum(self) -> Arrays:
        """Return the learner's momentum for a checkpoint; see `CarriedState`."""
        return self._momentum.state(momentum_key(self.name))

    def digest(self) -> str:
        """Hash the weights. The driver may ask for this when it copies a learner's state."""
        self._make_room()
        digest: str = self.wrapped.digest()
        return digest

    def _make_room(self) -> None:
        """Free a large model's gradients, which no peer reads once the update is complete."""
        buffers = self._reduction.gradients if self._reduction else []
        if self._transport is not None and buffers and self._shape.size >= LARGE:
            for buffer in buffers:
                self._transport.discard(buffer)
            release_freed_memory()

    def basis(self) -> Basis:
        """Return the digest of the weights and the fingerprint of the environment."""
        return Basis.of(self.wrapped.basis())

    def vote(self, batch: Any) -> tuple[BallotReport, Gradient]:
        """Compute a gradient and its ballot."""
        metrics, gradient = self.wrapped.vote(next(gathered([batch])))
        return BallotReport.of(metrics), gradient

    def gradient(self, batch: Any, *name: str) -> Any:
        """Compute a gradient outside a block."""
        return self.wrapped.gradient(next(gathered([batch])), *name)

    def distances(self, gradients: Sequence[Gradient]) -> Array:
        """See `learners.reducers.voted.distances`."""
        return distances(gradients)


def _checked(transport: Transport) -> Transport:
    """Add checksums, unless messages are views of shared memory."""
    if isinstance(transport, SharedMemoryTransport):
        return transport
    return CheckedTransport(transport)


def _corrupt(attack: Attack, values: Array, step: int) -> Array:
    return attack(values, step=step, rng=np.random.default_rng(step))


def _winners(
    voted: Sequence[Contribution], given: Iterator[Gradient], report: StepReport
) -> Compute:
    """Return what copies the gradients that won a vote; raise Disagreement if any is forged."""
    values = {one.name: gradient.values for one, gradient in zip(voted, given, strict=False)}
    forged = [one.name for one in voted if digest_of({"values": values[one.name]}) != one.digest]
    if forged:
        why = f"gradient does not match the voted digest: {', '.join(forged)}"
        raise Disagreement(Fault(FaultKind.FORGED, why, names=tuple(forged)))

    def fill(gradient: Contribution, out: Tensor, *_: object) -> None:
        if problem := copy_gradient(values[gradient.name], out):
            report.problems[gradient.name] = problem

    return fill


def _exchange_fault(error: Exception) -> Fault:
    if isinstance(error, Disagreement):
        return error.fault
    kind = fault_kind(error)
    return Fault(kind, f"{type(error).__name__}: {error}"[:1000])  # NCCL gives its cause last
