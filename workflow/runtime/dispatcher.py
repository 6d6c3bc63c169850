"""Route the results of actor calls to handlers, and hold the driver's shared context."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from workflow.errors import BillowError, ConsequentLoss, DeliberateLoss, NodeLost, Unresponsive
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    Executor,
    LogsStacks,
    OpenCall,
    ProcessInfo,
    result_of,
)
from workflow.state.events import LossCause
from workflow.state.journal import ACTORS, Journal
from workflow.state.ledger import Ledger

log = logging.getLogger(__name__)

TURN_S = 0.2  # the driver's longest wait for a result before timeouts are checked
LONGEST_TURN_S = 1.0  # the same with hundreds of pending calls
STARTUP_S = 600.0  # this much of an actor's start-up does not count against a call's timeout
RESTART_WINDOW_S = 3600.0
INCIDENT_S = 120.0  # within which the loss of all actors of a machine is noticed
OWN_WORK_S = 1.0  # of the driver between two turns; a longer delay does not count for timeouts
CHECK_S_PER_CALL = 1e-3  # between checks of the timeouts, which visit every pending call
UNLIMITED = math.inf  # the deadline of a call that may last, such as a start that needs resources

Take = Callable[[Any], None]
Fail = Callable[[BillowError], None]


@dataclass
class _Pending:
    """The handlers of a call, and its limits; see `Dispatcher.expect`."""

    take: Take
    failed: Fail
    raised: Callable[[Exception], None] | None
    since: float  # on the dispatcher's clock
    within_s: float
    slow_s: float
    once_begun: bool


class Dispatcher:
    """Tracks pending calls and passes each result or error to its handler."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._waiting: dict[ActorFuture, _Pending] = {}
        self._now = 0.0
        self._turned_at = time.monotonic()
        self._checked_at = 0.0  # for timeouts
        self._replied_at: WeakKeyDictionary[ActorHandle, float] = WeakKeyDictionary()
        self._excused_at: WeakKeyDictionary[ActorHandle, float] = WeakKeyDictionary()  # as slow
        self.raised: set[str] = set()  # the methods in which an actor raised an unexpected error
        self.unrecorded: set[str] = set()  # the methods whose result made its handler raise

    def expect(
        self,
        call: ActorFuture,
        take: Take,
        failed: Fail,
        within_s: float,
        *,
        slow_s: float = 0.0,
        once_begun: bool = False,
        raised: Callable[[Exception], None] | None = None,
    ) -> ActorFuture:
        """Register handlers for a call, and return the call.

        Args:
            call: The pending call.
            take: Called with the result metadata.
            failed: Called with the BillowError if the call fails.
            within_s: If the actor is silent for this long, it is killed and `failed` receives
                NodeLost. Pass `UNLIMITED` if the call may take any time.
            slow_s: For this long, the actor does not count as silent while this is its oldest call.
            once_begun: Neither time counts until the actor has answered its earlier calls.
            raised: Called with any other exception of the actor, which otherwise propagates.
        """
        self._waiting[call] = _Pending(
            take, failed, raised, self._now, within_s, slow_s, once_begun
        )
        return call

    def forget(self, call: ActorFuture | None) -> None:
        """Stop tracking a call and ignore its result."""
        if call is not None:
            self._waiting.pop(call, None)

    def now(self) -> float:
        """Return the seconds for which the driver has listened. Use this clock for timeouts.

        It stands still while the driver is busy or suspended, so that no actor is blamed for that.
        """
        return self._now

    def silent_s(self, call: ActorFuture | None) -> float:
        """Return how long a pending call has waited without any reply from its actor, or 0."""
        if call is None or call not in self._waiting:
            return 0.0
        replied_at = self._replied_at.get(call.node, 0.0)
        excused_at = self._excused_at.get(call.node, 0.0)
        return self._now - max(self._waiting[call].since, replied_at, excused_at)

    def longest_wait(self) -> OpenCall | None:
        """Return the call that an actor has worked on for the longest time, if there is any."""
        oldest = {call.node: call for call in reversed(self._waiting)}
        waits = []
        for node, call in oldest.items():
            began = max(self._waiting[call].since, self._replied_at.get(node, 0.0))
            waits.append(OpenCall(node, call.method, self._now - began))
        return max(waits, key=lambda wait: wait.waited_s, default=None)

    def kill_silent(self, call: ActorFuture, limit_s: float) -> NodeLost:
        """Log the stacks of an actor that has not answered a call, kill it and return the error."""
        if isinstance(self._executor, LogsStacks):
            self._executor.log_stacks(call.node)
        self._executor.kill(call.node)
        return Unresponsive(
            f"{call.node.name}: killed after no response to '{call.method}' (unresponsive for "
            f"more than {limit_s:g} s)"
        )

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, call: ActorFuture | None) -> bool:
        """Return whether a call is pending."""
        return call in self._waiting

    def waits_for(self, nodes: Collection[ActorHandle]) -> bool:
        """Return whether any of these actors has a pending call."""
        return any(call.node in nodes for call in self._waiting)

    def busy(self) -> bool:
        """Return whether a call is outstanding, other than the start of a new actor."""
        return any(call.method != "start" or call.node.host for call in self._waiting)

    def idle_wait_s(self) -> float:
        """Return how long a turn may wait for a result: until the timeouts are next checked."""
        return min(LONGEST_TURN_S, max(TURN_S, CHECK_S_PER_CALL * len(self._waiting)))

    def turn(self, timeout_s: float) -> None:
        """Wait up to `timeout_s`, dispatch completed calls oldest first, and check timeouts."""
        done = self._executor.wait(list(self._waiting), timeout_s)
        before = self._turned_at
        self._turned_at = time.monotonic()
        self._now += min(self._turned_at - before, timeout_s + OWN_WORK_S)
        self._dispatch(done)
        if self._now - self._checked_at >= CHECK_S_PER_CALL * len(self._waiting):
            self._checked_at = self._now
            self._kill_unresponsive()

    def _dispatch(self, completed: Sequence[ActorFuture]) -> None:
        for call in completed:
            pending = self._waiting.pop(call, None)
            if pending is None:
                continue  # an earlier handler discarded this call
            self._replied_at[call.node] = self._now
            noted = self.raised
            try:
                try:
                    result = result_of(self._executor, call)
                except BillowError as e:
                    pending.failed(e)
                    continue
                except Exception as e:
                    if pending.raised is None:
                        raise
                    pending.raised(e)
                    continue
                noted = self.unrecorded
                pending.take(result)
            except Exception:  # the run must know whether its state can still be saved
                noted.add(call.method)
                raise

    def _kill_unresponsive(self) -> None:
        seen: set[ActorHandle] = set()
        for call, pending in list(self._waiting.items()):
            is_queued = call.node in seen
            seen.add(call.node)
            if is_queued and pending.once_begun:
                pending.since = self._now
                continue
            slow_s = 0.0 if is_queued else pending.slow_s
            is_limited = pending.within_s < UNLIMITED
            if is_limited and call.node.host is None:
                slow_s = max(slow_s, STARTUP_S)
            if self._now - pending.since < slow_s:
                self._excused_at[call.node] = self._now
            elif is_limited and self.silent_s(call) > pending.within_s:
                del self._waiting[call]
                self._excused_at[call.node] = self._now  # its other calls fail by themselves
                pending.failed(self.kill_silent(call, pending.within_s))


@dataclass
class _Incident:
    """The loss of some actors, with the number of machines that were lost before and with them."""

    began: float
    progress: int
    names: set[str]
    machines_before: int
    machines_after: int


@dataclass
class RestartBudget:
    """Counts actor restarts, and fails the run after more than `limit` incidents within an hour.

    Different actors that are lost before the next step, or along with a machine, are one incident.
    An incident also counts until `progress` has grown, so even a slow crash loop ends the run.
    """

    limit: int
    by_node: dict[str, int] = field(default_factory=dict)
    earlier: int = 0  # restarts before a resume, which do not count against the limit
    progress: Callable[[], int] = lambda: 0  # such as the number of training steps
    clock: Callable[[], float] = time.monotonic
    machines_lost: Callable[[], int] = lambda: 0
    _recent: list[_Incident] = field(default_factory=list, init=False)

    @property
    def count(self) -> int:
        return sum(self.by_node.values())

    def note(self, name: str, why: object) -> None:
        """Count a restart, and raise NodeLost if it exceeds the limit."""
        if isinstance(why, DeliberateLoss):
            return
        cause = str(why).removeprefix(f"{name}: ")
        log.warning("%s was lost: %s", name, cause, extra={"kind": f"lost {name}"})
        self.by_node[name] = self.by_node.get(name, 0) + 1
        now = self.clock()
        progress = self.progress()
        if self._joins_last(name, now, progress):
            self._recent[-1].names.add(name)
            return
        known = self._recent[-1].machines_after if self._recent else 0
        incident = _Incident(now, progress, {name}, known, self.machines_lost())
        self._recent = [
            one
            for one in (*self._recent, incident)
            if now - one.began < RESTART_WINDOW_S or progress <= one.progress
        ]
        if len(self._recent) > self.limit:
            raise NodeLost(
                f"{name} was lost after {self.limit} restarts within an hour or without progress, "
                f"the limit set by learners.max_restarts. Last failure: {why}"
            )

    def _joins_last(self, name: str, now: float, progress: int) -> bool:
        if not self._recent:
            return False
        last = self._recent[-1]
        if name in last.names or now - last.began > INCIDENT_S:
            return False
        last.machines_after = self.machines_lost()
        return progress <= last.progress or last.machines_after > last.machines_before


@dataclass(frozen=True, kw_only=True)
class DriverContext:
    """Services shared by ingest, the batch scheduler, the learner group and the training loop."""

    executor: Executor
    dispatcher: Dispatcher
    ledger: Ledger
    journal: Journal
    restarts: RestartBudget
    patience_s: float  # timeout for a quorum, or for a shard or reducer to respond

    def started(self, node: ActorHandle, process: ProcessInfo, *, joins: bool = True) -> None:
        """Note where an actor runs and, unless it first needs the weights, that it has joined."""
        node.pid = process.pid
        node.host = process.host
        if joins:
            self.journal.write(
                f"{ACTORS[node.kind]}/join", node=node.name, pid=node.pid, host=node.host
            )

    def lost(self, node: ActorHandle, why: object, *, counts: bool = True, **facts: Any) -> None:
        """Kill an actor, journal its loss and, unless its group decides that, count its restart."""
        self.executor.kill(node)
        facts["learner" if node.kind == "learner" else "node"] = node.name
        self.journal.write(f"{ACTORS[node.kind]}/lost", why=str(why), cause=_cause(why), **facts)
        if counts:
            self.restarts.note(node.name, why)


def _cause(why: object) -> LossCause:
    if isinstance(why, Unresponsive):
        return LossCause.TIMEOUT
    return LossCause.CONSEQUENCE if isinstance(why, ConsequentLoss) else LossCause.DEATH


def on_actor_lost(lose: Fail) -> Fail:
    """Return a failure handler that passes NodeLost to `lose` and raises any other error."""

    def failed(error: BillowError) -> None:
        if not isinstance(error, NodeLost):
            raise error
        lose(error)

    return failed
