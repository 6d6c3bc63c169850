"""Reducing: the offers of a training step become one update, in one reducer (here) or in several.

Offers outlive their makers and the reducer: when it is lost, they are made again to the next one.
(Several that share the work: workflow/aggregation/sharded.py; that check each other:
workflow/aggregation/replicated.py, and workflow/aggregation/replicated.py for several that share
it.)
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

import numpy as np

from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor, RefList, object_exists
from workflow.types import Array


@dataclass(frozen=True, kw_only=True)
class StepGradients:
    """What there is to be reduced in a step."""

    step: int
    payloads: Mapping[str, Any]  # gradients, by learner; with votes by part
    expected: Sequence[str] | Mapping[str, str]  # who was dealt a part; of parts the digests
    # (receipt, update: a payload or ReplicatedUpdate)
    decided: Callable[[Mapping[str, Any], Any], None]
    unverified: Sequence[str] = ()  # parts that no majority made, and nobody contradicted


@dataclass(frozen=True, kw_only=True)
class ReplicatedUpdate:
    """An update that several reducers made; who applies it takes the one with the digest."""

    payloads: Sequence[Any]
    digest: str


@dataclass(frozen=True, kw_only=True)
class WeightShards:
    """What reducers made of an update that took the optimizer's step, too: new weights."""

    step: int
    shares: Sequence[Any]  # payloads


@dataclass(eq=False, kw_only=True)
class UpdateBroadcast:
    """An update on its way to all learners."""

    update: Any  # a payload, ReplicatedUpdate, or WeightShards
    step: int = 0  # of the team, when it was sent
    waiting: set[str] = field(default_factory=set)  # for the answers of these
    missed: list[Any] = field(default_factory=list)
    applied: bool = False  # by somebody
    again: set[str] = field(default_factory=set)  # who got it a second time
    in_sync: set[str] = field(default_factory=set)  # learners that had equal weights before it
    digests: dict[ActorHandle, str] = field(default_factory=dict)  # of their weights after it

    def left_for(self, name: str, host: Executor) -> bool:
        """Whether there are several copies, and some are left: they are sent once more."""
        if not isinstance(self.update, ReplicatedUpdate) or name in self.again:
            return False
        self.again.add(name)
        left = [payload for payload in self.update.payloads if object_exists(host, payload)]
        self.update = replace(self.update, payloads=left)
        return bool(left)

    def order(self) -> tuple[Any, ...]:
        """The call that gives a learner the update, or the weights that it gave."""
        if isinstance(self.update, ReplicatedUpdate):
            return "apply", RefList(self.update.payloads), self.update.digest
        if isinstance(self.update, WeightShards):
            return "take_weights", self.update.step, RefList(self.update.shares)
        return "apply", self.update


class Aggregator(Protocol):
    """One reducer or several."""

    driver: DriverContext
    nodes: list[ActorHandle]  # those that are there or being started; always the same list

    def reduce(self, offered: StepGradients) -> None:
        """Have `offered.decided` called, sooner or later and once."""
        ...

    def ready(self) -> Sequence[ActorHandle]:
        """The nodes that are there and answer, as far as that is known."""
        return self.nodes

    def shares(self) -> Sequence[Any]:
        """Payloads with the optimizer's state, where it is here and not with learners."""
        return ()

    def compare(self, payloads: Sequence[Any], take: Callable[[Array], None]) -> None:
        """How far gradients lie from each other, as shares of their length."""
        request_distances(self.driver, self, payloads, take)

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """A node is gone; another takes its place. One that is none of these changes nothing."""
        ...

    def watch(self) -> None:
        """Look after deadlines."""
        ...

    def state(self) -> dict[str, Any]:
        """What is remembered, as payloads with arrays, by name."""
        ...

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        """Go on from a `state`; `saved` gives the arrays of a name, none if there are none."""
        ...


class SingleAggregator(Aggregator):
    """All offers go to one node, so that a rule sees them all."""

    def __init__(
        self, driver: DriverContext, *, start: Callable[[str], tuple[ActorHandle, ActorFuture]]
    ) -> None:
        self.driver, self._start = driver, start
        self._step = 0
        self.nodes = [start_reducer(driver, start, "reducer", self.lose)]

    def reduce(self, offered: StepGradients) -> None:
        self._step = offered.step
        call = request_reduce(self.driver, self.nodes[0], offered)
        self.driver.inbox.expect(
            call,
            lambda receipt: offered.decided(receipt, call.payloads[0]),
            partial(self._not_reduced, offered, call.node),
            within_s=self.driver.patience_s,
        )

    def _not_reduced(self, offered: StepGradients, node: ActorHandle, error: BillowError) -> None:
        left = drop_lost_gradients(self.driver, offered, error)
        if left is offered:
            self.lose(node, error)
        self.reduce(left)

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        if node in self.nodes:
            remove_lost_reducer(self.driver, node, error, step=self._step)
            self.nodes[0] = start_reducer(self.driver, self._start, node.name, self.lose)

    def watch(self) -> None:
        """The inbox does, for a single call."""

    def state(self) -> dict[str, Any]:
        return {"reducer": self.driver.host.call(self.nodes[0], "state").receipt}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        self._load(self.driver.host.keep(saved("reducer")))

    def _load(self, memory: Any) -> None:
        node = self.nodes[0]

        def again(error: BillowError) -> None:
            self.lose(node, error)
            self._load(memory)

        call = self.driver.host.call(node, "load_state", memory)
        self.driver.inbox.expect(call, lambda _: None, on_actor_lost(again))


def drop_lost_gradients(
    driver: DriverContext, offered: StepGradients, error: BillowError
) -> StepGradients:
    """Without the offers that are gone with a machine, if that is the error."""
    if not isinstance(error, PayloadLost):
        return offered
    lost = [
        name
        for name, payload in offered.payloads.items()
        if not object_exists(driver.host, payload)
    ]
    for name in lost:
        driver.journal.write("offer/lost", learner=name, step=offered.step, why=str(error))
    return exclude_gradients(offered, lost) if lost else offered


def exclude_gradients(offered: StepGradients, names: Sequence[str]) -> StepGradients:
    """As if nobody had made these offers, or parts."""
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
    """Have one node make an update of all offers."""
    names, expected = sorted(offered.payloads), offered.expected
    told = expected, offered.unverified if isinstance(expected, Mapping) else names
    return driver.host.call(
        node,
        "reduce",
        offered.step,
        RefList([offered.payloads[n] for n in names]),
        *told,
        payloads=1,
    )


def request_distances(
    driver: DriverContext,
    reducers: Aggregator,
    payloads: Sequence[Any],
    take: Callable[[Array], None],
) -> None:
    """Of any reducer; when it is lost, of the next one. What is lost itself is far from all."""
    node = reducers.nodes[0]

    def again(error: BillowError) -> None:
        if isinstance(error, PayloadLost):
            there = [i for i, payload in enumerate(payloads) if object_exists(driver.host, payload)]
            far = np.full((len(payloads), len(payloads)), np.inf)

            def among_all(distances: Array) -> None:
                far[np.ix_(there, there)] = distances
                take(far)

            if len(there) < len(payloads):
                request_distances(driver, reducers, [payloads[i] for i in there], among_all)
                return
        reducers.lose(node, error)
        request_distances(driver, reducers, payloads, take)

    call = driver.host.call(node, "distances", RefList(payloads))
    driver.inbox.expect(call, take, again, within_s=driver.patience_s)


def start_reducer(
    driver: DriverContext,
    start: Callable[[str], tuple[ActorHandle, ActorFuture]],
    name: str,
    lose: Callable[[ActorHandle, BillowError], None],
    joined: Callable[[ActorHandle], None] = lambda node: None,
) -> ActorHandle:
    """A node that is told of in the journal once it is there."""
    node, call = start(name)

    def there(about: Mapping[str, Any]) -> None:
        node.pid, node.host = about["pid"], about["host"]
        driver.journal.write("reducer/join", node=node.name, pid=node.pid, host=node.host)
        joined(node)

    driver.inbox.expect(call, there, partial(lose, node))
    return node


def remove_lost_reducer(
    driver: DriverContext, node: ActorHandle, error: BillowError, *, step: int
) -> None:
    """Take down a node that is lost, and say so."""
    driver.host.kill(node)
    driver.journal.write("reducer/lost", node=node.name, why=str(error), step=step)
    driver.restarts.note(node.name, str(error))
