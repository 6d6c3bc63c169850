"""The driver's inbox: calls under way, and what to do with what each of them gives.

And `DriverContext`: what every part of the driver works with.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.errors import BillowError, NodeLost
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor
from workflow.state.journal import Journal
from workflow.state.ledger import Ledger

log = logging.getLogger(__name__)

STARTUP_S = 120.0  # this much of an actor's start-up does not count against a call's timeout

Take = Callable[[Any], None]
Fail = Callable[[BillowError], None]


class Dispatcher:
    """Dispatches answers. A call without a `failed` handler lets its error end the run."""

    def __init__(self, host: Executor) -> None:
        self._host = host
        self._waiting: dict[ActorFuture, tuple[Take, Fail]] = {}
        self._due: dict[ActorFuture, tuple[float, float]] = {}  # time.monotonic(), seconds allowed

    def expect(
        self, call: ActorFuture, take: Take, failed: Fail, within_s: float = math.inf
    ) -> ActorFuture:
        """Wait for a call: `take` gets its receipt, `failed` one of our errors (NodeLost, ...).

        A node that does not answer within the time (it is frozen) is taken down: NodeLost.
        """
        self._waiting[call] = (take, failed)
        if within_s < math.inf:
            self._due[call] = (time.monotonic() + within_s, within_s)
        return call

    def forget(self, call: ActorFuture | None) -> None:
        """What it gives is of no interest any more."""
        if call is not None:
            self._waiting.pop(call, None)
            self._due.pop(call, None)

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, call: ActorFuture | None) -> bool:
        """Whether it has yet to be answered."""
        return call in self._waiting

    def waits_for(self, nodes: Collection[ActorHandle]) -> bool:
        """Whether one of these nodes has yet to answer."""
        return any(call.node in nodes for call in self._waiting)

    def busy(self) -> bool:
        """Return whether a call is outstanding, other than the start of a new actor."""
        return any(call.method != "start" or call.node.host for call in self._waiting)

    def turn(self, timeout_s: float) -> None:
        """Wait until something is there, then deal with all that is, oldest call first."""
        self._answer(self._host.wait(list(self._waiting), timeout_s))
        self._take_down_the_frozen()

    def _answer(self, there: Sequence[ActorFuture]) -> None:
        for call in there:
            handlers = self._waiting.pop(call, None)
            self._due.pop(call, None)
            if handlers is None:
                continue  # forgotten by what an earlier one of these did
            take, failed = handlers
            try:
                receipt = self._host.result(call)
            except BillowError as e:
                failed(e)
                continue
            take(receipt)

    def _take_down_the_frozen(self) -> None:
        now = time.monotonic()
        for call, (due, within_s) in list(self._due.items()):
            if call in self._due and call.node.host is None and now - call.made_at < STARTUP_S:
                self._due[call] = now + within_s, within_s  # the actor is still starting
                continue
            if now <= due or call not in self._due:
                continue
            del self._due[call]
            _, failed = self._waiting.pop(call)
            self._host.kill(call.node)
            failed(NodeLost(f"{call.node.name}: no answer for {within_s:g} s, taken down"))


@dataclass
class RestartBudget:
    """How often nodes of a run were replaced; past the limit the run cannot go on."""

    limit: int
    by_node: dict[str, int] = field(default_factory=dict)
    earlier: int = 0  # before the run was resumed: they do not count against the limit

    @property
    def count(self) -> int:
        return sum(self.by_node.values())

    def note(self, name: str, why: str) -> None:
        """One more; NodeLost past the limit."""
        log.warning("%s is lost: %s", name, why)
        self.by_node[name] = self.by_node.get(name, 0) + 1
        if self.count > self.limit:
            raise NodeLost(
                f"{name}: lost, after {self.limit} restarts in this run (learners.max_restarts); "
                f"the last reason: {why}"
            )


@dataclass(frozen=True, kw_only=True)
class DriverContext:
    """What intake, feed, team and training share."""

    host: Executor
    inbox: Dispatcher
    ledger: Ledger
    journal: Journal
    restarts: RestartBudget
    patience_s: float  # for an answer or a quorum; a shard or reducer silent so long is frozen


def on_actor_lost(lose: Fail) -> Fail:
    """A `failed` handler for what any node can do: one that cannot ends the run, unless it died."""

    def failed(error: BillowError) -> None:
        if not isinstance(error, NodeLost):
            raise error
        lose(error)

    return failed
