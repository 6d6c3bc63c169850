"""The aggregator interface, the adapter that implements it, and the released helpers."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

import numpy as np

from workflow.errors import BillowError, NodeLost, PayloadLost
from workflow.runtime.dispatcher import STARTUP_S, UNLIMITED, DriverContext, on_actor_lost
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    Executor,
    ProcessInfo,
    RefList,
    object_exists,
)
from workflow.training.membership.learner_registry import WeightShards as WeightShards
from workflow.types import Array, Update

Start = Callable[[str], tuple[ActorHandle, ActorFuture]]


@dataclass(frozen=True, kw_only=True)
class StepGradients:
    """The gradients to aggregate in one step."""

    step: int
    payloads: Mapping[str, Any]  # references by learner, or by micro-batch when voting
    expected: Sequence[str] | Mapping[str, str]  # learners, or digests by micro-batch when voting
    # Called with the result metadata and the update (a reference or ReplicatedUpdate).
    decided: Callable[[Mapping[str, Any], Any], None]
    unverified: Sequence[str] = ()  # uncontested micro-batches without a majority


@dataclass(frozen=True, kw_only=True)
class ReplicatedUpdate:
    """Copies of an update from several reducers. Learners apply one that matches the digest."""

    payloads: Sequence[Any]
    digest: str


@dataclass(eq=False, kw_only=True)
class UpdateBroadcast:
    """Tracks the delivery of one update to all learners."""

    update: Any  # an object reference, ReplicatedUpdate or WeightShards
    step: int = 0  # LearnerGroup.steps when it was sent
    waiting: set[str] = field(default_factory=set)  # learners that have not replied
    missed: list[Any] = field(default_factory=list)
    applied: bool = False  # by at least one learner
    again: set[str] = field(default_factory=set)  # learners that it was resent to
    in_sync: set[str] = field(default_factory=set)  # learners that had equal weights before it
    digests: dict[ActorHandle, str] = field(default_factory=dict)  # of their weights after it

    def left_for(self, name: str, host: Executor) -> bool:
        """Drop lost copies and return whether any remain to resend, once per learner."""
        if not isinstance(self.update, ReplicatedUpdate) or name in self.again:
            return False
        self.again.add(name)
        left = [payload for payload in self.update.payloads if object_exists(host, payload)]
        self.update = replace(self.update, payloads=left)
        return bool(left)

    def order(self) -> tuple[Any, ...]:
        """Return the learner method that applies this update, followed by its arguments."""
        if isinstance(self.update, ReplicatedUpdate):
            return "apply", RefList(self.update.payloads), self.update.digest
        if isinstance(self.update, WeightShards):
            return "take_weights", self.update.step, RefList(self.update.shares)
        return "apply", self.update


class Aggregator(Protocol):
    """The driver's interface to one or more reducers."""

    driver: DriverContext
    nodes: list[ActorHandle]  # running or starting reducers; the list is updated in place

    def reduce(self, offered: StepGradients) -> None:
        """Start aggregating. `offered.decided` is eventually called exactly once."""
        ...

    def ready(self) -> Sequence[ActorHandle]:
        """Return the reducers believed to be running and responsive."""
        return self.nodes

    def shares(self) -> Sequence[Any]:
        """Return references to the optimizer state, if the reducers hold it."""
        return ()

    def compare(self, payloads: Sequence[Any], take: Callable[[Array], None]) -> None:
        """Call `take` with the (k, k) pairwise gradient distances, relative to their norms."""
        request_distances(self.driver, self, payloads, take)

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Replace a failed reducer. Unknown actors are ignored."""
        ...

    def watch(self) -> None:
        """Check for timeouts."""
        ...

    def state(self) -> dict[str, Any]:
        """Return references to the arrays to checkpoint, by name."""
        ...

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        """Restore a `state`. `saved(name)` returns the named arrays, or an empty mapping."""
        ...


class ActorAggregator(Aggregator):
    """Starts named reducers, waits for the update of the first, and replaces those that fail."""

    def __init__(self, driver: DriverContext, start: Start, names: Sequence[str]) -> None:
        self.driver = driver
        self._start = start
        self._step = 0
        self.nodes = [start_reducer(driver, start, name, self.lose) for name in names]

    def reduce(self, offered: StepGradients) -> None:
        self._step = offered.step
        while True:
            offered = drop_lost_gradients(self.driver, offered, PayloadLost("its machine is gone"))
            try:
                metadata, update = self._aggregate(offered)
            except NodeLost:  # the reducer has been replaced
                continue
            offered.decided(metadata, self.driver.executor.keep(update))
            return

    def _aggregate(self, offered: StepGradients) -> tuple[Mapping[str, Any], Update]:
        call = request_reduce(self.driver, self.nodes[0], offered)
        return wait_for(self.driver, call, self.lose), self.driver.executor.fetch(call.payloads[0])

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        if node in self.nodes:
            remove_lost_reducer(self.driver, node, error, step=self._step)
            replacement = start_reducer(self.driver, self._start, node.name, self.lose)
            self.nodes[self.nodes.index(node)] = replacement

    def watch(self) -> None:
        """Do nothing: `reduce` enforces the timeouts."""

    def drop(self) -> None:
        """Do nothing: no step is in progress outside `reduce`."""

    def close(self) -> None:
        """Kill all reducers without replacing them."""
        while self.nodes:
            self.driver.executor.kill(self.nodes.pop())

    def state(self) -> dict[str, Any]:
        return {
            node.name: self.driver.executor.call(node, "state").reference for node in self.nodes
        }

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        for node in self.nodes:
            state = self.driver.executor.keep(saved(node.name))
            call = self.driver.executor.call(node, "load_state", state)
            self.driver.dispatcher.expect(
                call, lambda _: None, on_actor_lost(partial(self.lose, node)), UNLIMITED
            )


class SingleAggregator(ActorAggregator):
    """Sends all gradients to one reducer, so that the rule sees them together."""

    def __init__(self, driver: DriverContext, *, start: Start) -> None:
        super().__init__(driver, start, ["reducer"])


def wait_for(
    driver: DriverContext, call: ActorFuture, lose: Callable[[ActorHandle, BillowError], None]
) -> Any:
    """Return the result of a call.

    Raises:
        NodeLost: The actor is dead or silent, and has been passed to `lose`.
        PayloadLost: An argument of the call was lost.
    """
    limit_s = driver.patience_s + (STARTUP_S if call.node.host is None else 0.0)
    until = time.monotonic() + limit_s
    try:
        while not driver.executor.wait([call], 1.0):
            if time.monotonic() > until:
                raise NodeLost(f"{call.node.name}: killed after no response for {limit_s:g} s")
        return driver.executor.result(call)
    except NodeLost as error:
        if not isinstance(error, PayloadLost):
            lose(call.node, error)
        raise


def drop_lost_gradients(
    driver: DriverContext, offered: StepGradients, error: BillowError
) -> StepGradients:
    """Remove lost gradients after a PayloadLost error; return `offered` itself if none is."""
    if not isinstance(error, PayloadLost):
        return offered
    lost = [
        name
        for name, payload in offered.payloads.items()
        if not object_exists(driver.executor, payload)
    ]
    for name in lost:
        driver.journal.write("offer/lost", learner=name, step=offered.step, why=str(error))
    return exclude_gradients(offered, lost) if lost else offered


def exclude_gradients(offered: StepGradients, names: Sequence[str]) -> StepGradients:
    """Return a copy in which the named gradients are missing."""
    expected = offered.expected
    if isinstance(expected, Mapping):
        expected = {**expected, **dict.fromkeys(names, "")}
    return replace(
        offered,
        payloads={name: p for name, p in offered.payloads.items() if name not in names},
        expected=expected,
        unverified=[name for name in offered.unverified if name not in names],
    )


def request_reduce(driver: DriverContext, node: ActorHandle, offered: StepGradients) -> ActorFuture:
    """Ask one reducer to aggregate all gradients."""
    names, expected = sorted(offered.payloads), offered.expected
    about = offered.unverified if isinstance(expected, Mapping) else names
    return driver.executor.call(
        node,
        "reduce",
        offered.step,
        RefList([offered.payloads[n] for n in names]),
        expected,
        about,
        payloads=1,
    )


def request_distances(
    driver: DriverContext,
    reducers: Aggregator,
    payloads: Sequence[Any],
    take: Callable[[Array], None],
) -> None:
    """Request pairwise gradient distances, retrying if the reducer dies.

    `take` is called with the (k, k) matrix for the k references; lost gradients get inf.
    """
    node = reducers.nodes[0]

    def again(error: BillowError) -> None:
        if isinstance(error, PayloadLost):
            there = [
                i for i, payload in enumerate(payloads) if object_exists(driver.executor, payload)
            ]
            far = np.full((len(payloads), len(payloads)), np.inf)

            def among_all(distances: Array) -> None:
                far[np.ix_(there, there)] = distances
                take(far)

            if len(there) < len(payloads):
                request_distances(driver, reducers, [payloads[i] for i in there], among_all)
                return
        reducers.lose(node, error)
        request_distances(driver, reducers, payloads, take)

    call = driver.executor.call(node, "distances", RefList(payloads))
    driver.dispatcher.expect(call, take, again, within_s=driver.patience_s)


def start_reducer(
    driver: DriverContext,
    start: Callable[[str], tuple[ActorHandle, ActorFuture]],
    name: str,
    lose: Callable[[ActorHandle, BillowError], None],
    joined: Callable[[ActorHandle], None] = lambda node: None,
) -> ActorHandle:
    """Start a reducer, and journal it once it is running."""
    node, call = start(name)

    def there(about: ProcessInfo) -> None:
        driver.started(node, about)
        joined(node)

    driver.dispatcher.expect(call, there, partial(lose, node), UNLIMITED)
    return node


def remove_lost_reducer(
    driver: DriverContext, node: ActorHandle, error: BillowError, *, step: int
) -> None:
    """Kill a failed reducer, journal the failure and count the restart."""
    driver.lost(node, error, step=step)
