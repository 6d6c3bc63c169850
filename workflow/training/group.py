"""Connect the ranks of a group to each other, and call all of them at once."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

from workflow.averaging.blocks import BlockReport, Fault, FaultKind
from workflow.config.loader import Config
from workflow.errors import BillowError, ConfigError, DataError, NodeLost, PayloadLost
from workflow.runtime.dispatcher import UNLIMITED, DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.training.membership.learner_group import LearnerGroup

GRACE_S = 1.0  # for the other ranks to give up, after one has timed out
REDUCER_GRACE_S = 0.25  # the same if only reducers are missing, which cost little to leave out
COMPILE_S = 600.0  # for a further graph, if no rank replies; one late learner can simply rejoin


@dataclass(frozen=True)
class Request:
    """A call to all ranks, with the arguments and the number of payloads of each.

    Attributes:
        steps: Those of a block. Inline, ranks that return None are called again.
        atomic: Nothing of it counts if a rank fails.
        alike: All learners do the same work, so an exception in a minority is their own fault.
        tolerant: A `Fault` is a result like any other.
        wait_s: How long to wait for the rest after the first reply, if not `reducer.timeout_s`.
        early: The ranks time out early, which is meant only for reducers.
    """

    method: str
    arguments: Sequence[Sequence[Any]]
    payloads: Sequence[int] = ()
    steps: int = 0
    atomic: bool = False
    alike: bool = False
    tolerant: bool = False
    wait_s: float = 0.0
    early: bool = False


# Receives the results of each request, and returns the group's `scheme` and `devices`, or None if
# it leaves no group.
Handshake = Generator[Request, list[Any], dict[str, Any] | None]


@dataclass(eq=False, kw_only=True)
class Replies:
    """The outcome of a request, by rank. A late rank has neither a result nor an error."""

    nodes: Sequence[ActorHandle]
    calls: dict[int, ActorFuture] = field(default_factory=dict)
    results: dict[int, Any] = field(default_factory=dict)
    arrived_at: dict[int, float] = field(default_factory=dict)  # time.time()
    faults: dict[int, Fault] = field(default_factory=dict)
    errors: dict[int, Exception] = field(default_factory=dict)
    late: list[int] = field(default_factory=list)

    def failed(self) -> bool:
        return bool(self.faults or self.errors or self.late)

    def complete(self) -> bool:
        return len(self.results) + len(self.errors) == len(self.nodes)

    def inputs_lost(self) -> bool:
        lost = [fault for fault in self.faults.values() if fault.kind is FaultKind.INPUT_LOST]
        return bool(lost or self.unstarted())

    def unstarted(self) -> list[int]:
        """Return the ranks that did not start, because an argument was lost."""
        return [rank for rank, error in self.errors.items() if isinstance(error, PayloadLost)]

    def died(self) -> list[int]:
        lost = [rank for rank, error in self.errors.items() if isinstance(error, NodeLost)]
        return [rank for rank in lost if rank not in self.unstarted()]

    def raised(self) -> list[int]:
        """Return the ranks whose call raised an error that no other group would avoid."""
        return [rank for rank, error in self.errors.items() if _is_fatal(error)]

    def why(self) -> str:
        """Return the most telling reason of a failure."""
        if self.errors:
            return str(next(iter(self.errors.values())))
        if self.late:
            return f"{self.nodes[self.late[0]].name} did not respond to the other ranks"
        rank = min(self.faults, key=lambda rank: self.faults[rank].order())
        return f"{self.nodes[rank].name}: {self.faults[rank].why}"


@dataclass(frozen=True)
class _SentRequest:
    """A request, its replies so far and its handler. `extra_s` is the time that its work takes."""

    request: Request
    replies: Replies
    done: Callable[[Replies], None]
    extra_s: float


def _is_fatal(error: Exception) -> bool:
    return isinstance(error, ConfigError | DataError) or not isinstance(error, BillowError)


class Membership(Protocol):
    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Replace a failed actor. Unknown ones are ignored."""

    def wait_for(self, name: str) -> None:
        """Leave a late actor out until it responds. Unknown ones are ignored."""


class RankGroup:
    """The actors that are connected to each other.

    Attributes:
        nodes: In rank order; empty after any failure.
        interfaces: The network interfaces for the next handshake.
        attempt: Numbers the requests, so that only the latest block is rolled back.
        on_failure: Called when a handshake fails.
        hardware: The result of the last handshake.
    """

    def __init__(
        self,
        driver: DriverContext,
        config: Config,
        learners: LearnerGroup,
        reducers: Membership | None = None,
    ) -> None:
        self._driver = driver
        self._config = config
        self._learners = learners
        self._memberships: list[Membership] = [learners]
        if reducers is not None:
            self._memberships.append(reducers)
        self._pending: _SentRequest | None = None
        self._queued: _SentRequest | None = None
        self._silent_s = 0.0  # allowed while no learner has replied
        self._learners_until = self._reducers_until = math.inf  # for the rest, once one has
        self.nodes: list[ActorHandle] = []
        self.interfaces = config.cluster.interfaces
        self._connected_over = self.interfaces
        self.attempt = 0
        self.on_failure: Callable[[Replies], None] = lambda replies: None
        self.hardware: dict[str, Any] = {}

    def busy(self) -> bool:
        """Return whether a request is in progress."""
        return self._pending is not None

    def avoid_interface(self, name: str) -> bool:
        """Stop using one of several interfaces, and return whether it is now unused."""
        others = [interface for interface in self.interfaces if interface != name]
        if not others or name not in self._config.cluster.interfaces:
            return False
        self.interfaces = others
        return True

    def connects(self, nodes: Sequence[ActorHandle]) -> bool:
        """Return whether exactly these actors are connected, over the wanted interfaces."""
        return bool(nodes) and nodes == self.nodes and self._connected_over == self.interfaces

    def form(self, nodes: Sequence[ActorHandle], handshake: Handshake) -> None:
        """Connect a new group, or call `on_failure`."""

        def replied(replies: Replies) -> None:
            if replies.failed():
                self.on_failure(replies)
                return
            try:
                request = handshake.send([replies.results[rank] for rank in range(len(nodes))])
            except StopIteration as end:
                if end.value is None:
                    self._disband(nodes)
                else:
                    self.hardware = end.value
                return
            except ConfigError:
                self.nodes = []
                self._learners.release()
                raise
            self.call(request, replied)

        self.nodes = list(nodes)
        self._connected_over = self.interfaces
        self.call(next(handshake), replied)

    def call(self, request: Request, done: Callable[[Replies], None], extra_s: float = 0.0) -> None:
        """Call all ranks, and then `done`. The group is disbanded if any of them fails."""
        self.attempt += 1
        self._learners.hold()
        self._begin(_SentRequest(request, Replies(nodes=self.nodes), done, extra_s))
        self._submit(range(len(self.nodes)))

    def can_queue(self) -> bool:
        """Return whether one request is in progress, and nothing is known to be wrong with it."""
        return bool(self._pending and not self._queued and not self._pending.replies.failed())

    def queue(self, request: Request, done: Callable[[Replies], None], extra_s: float) -> None:
        """Send the block that follows the running one. `done` is not called if it cannot start.

        A rank starts it only after finishing the running one, and no step succeeds without all.
        """
        self.attempt += 1
        replies = Replies(nodes=self.nodes)
        self._queued = _SentRequest(request, replies, done, extra_s)
        self._send(request, replies, range(len(self.nodes)))

    def watch(self) -> None:
        """End a request to which ranks have not replied in time."""
        if self._pending is not None and self._pending.replies.complete():
            self._continue(self._pending.replies)  # the last reply exceeded the limit on restarts
        if self._pending is None or not self._overdue(self._pending.replies):
            return
        replies = self._pending.replies
        silence = not self._learner_replied()
        for rank in _missing(replies):
            call = replies.calls[rank]
            # While it is pending, a slow validation behind it does not excuse the silence.
            self._driver.dispatcher.expect(call, _ignore, _ignore, UNLIMITED, raised=_ignore)
            if silence:  # no other learner has the weights, which these may yet change
                error = self._driver.dispatcher.kill_silent(call, self._silent_s)
                replies.errors[rank] = error
                self.lose(call.node, error)
            else:
                replies.late.append(rank)
        self._end()

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Replace a learner or a reducer."""
        for membership in self._memberships:
            membership.lose(node, error)

    # ------------------------------------------------------------ internals

    def _overdue(self, replies: Replies) -> bool:
        dispatcher = self._driver.dispatcher
        missing = _missing(replies)
        if self._learners_until == math.inf:  # no learner has replied
            return all(
                dispatcher.silent_s(replies.calls[rank]) > self._silent_s for rank in missing
            )
        learners = any(replies.nodes[rank].kind == "learner" for rank in missing)
        return dispatcher.now() > (self._learners_until if learners else self._reducers_until)

    def _begin(self, pending: _SentRequest) -> None:
        self._pending = pending
        self._silent_s = self._driver.patience_s + self._config.learners.timeout_s + pending.extra_s
        self._silent_s += pending.request.wait_s
        self._silent_s += COMPILE_S if self._config.learners.compile else 0.0
        self._learners_until = self._reducers_until = math.inf

    def _submit(self, ranks: Sequence[int]) -> None:
        assert self._pending is not None
        replies = self._pending.replies
        self._send(self._pending.request, replies, ranks)
        for rank in ranks:
            self._expect(replies, rank)

    def _send(self, request: Request, replies: Replies, ranks: Sequence[int]) -> None:
        executor = self._driver.executor
        for rank in ranks:
            node, arguments = replies.nodes[rank], request.arguments[rank]
            payloads = request.payloads[rank] if request.payloads else 0
            replies.calls[rank] = executor.call(node, request.method, *arguments, payloads=payloads)

    def _expect(self, replies: Replies, rank: int) -> None:
        replied = partial(self._replied, replies, rank)
        # Ranks wait for each other, so `watch` has one deadline for all, and kills no late rank.
        self._driver.dispatcher.expect(
            replies.calls[rank], replied, replied, UNLIMITED, raised=replied
        )

    def _replied(self, replies: Replies, rank: int, result: Any) -> None:
        if self._pending is None or self._pending.replies is not replies:
            return
        node = replies.nodes[rank]
        request = self._pending.request
        self._learners.note_reply(node)
        if isinstance(result, Exception):
            self._note_error(request, replies, rank, result)
        else:
            replies.results[rank] = result
            replies.arrived_at[rank] = time.time()
        fault = result.fault if isinstance(result, BlockReport) else result
        if isinstance(fault, Fault) and not request.tolerant:
            replies.faults[rank] = fault
        if self._learner_replied():
            self._limit_wait(request, replies.faults.get(rank))
        if self._queued is not None and replies.faults:
            self._await_queued(request, replies, self._queued.replies)
        if replies.complete():
            self._continue(replies)

    def _note_error(self, request: Request, replies: Replies, rank: int, error: Exception) -> None:
        node = replies.nodes[rank]
        can_be_compared = request.alike and node.kind == "learner"
        if _is_fatal(error) and not can_be_compared:
            self._abandon(error)
        replies.errors[rank] = error
        if isinstance(error, NodeLost) and rank in replies.died():
            self.lose(node, error)
        else:
            self._roll_back(node)  # its peers are waiting for it

    def _await_queued(self, request: Request, replies: Replies, queued: Replies) -> None:
        """Let the ranks that went on add their fault in the next block, which may be the cause."""

        def replied(rank: int, report: BlockReport, result: Any) -> None:
            if isinstance(result, BlockReport):
                result = replace(report, fault=result.fault)
            elif isinstance(result, PayloadLost):  # it never started that block
                result = report
            self._replied(replies, rank, result)

        for rank, report in [*replies.results.items()]:
            if rank in queued.calls and report.goes_on(request.steps):
                del replies.results[rank]
                call = replies.calls[rank] = queued.calls.pop(rank)
                handler = partial(replied, rank, report)
                self._driver.dispatcher.expect(call, handler, handler, UNLIMITED, raised=handler)

    def _limit_wait(self, request: Request, fault: Fault | None) -> None:
        """Set how long the other ranks may take, now that one has replied."""
        now = self._driver.dispatcher.now()
        learners_s = reducers_s = GRACE_S + (request.wait_s or self._config.reducer.timeout_s)
        timed_out = fault is not None and fault.kind is FaultKind.TIMEOUT
        if timed_out and request.early:
            reducers_s = REDUCER_GRACE_S
        elif timed_out:
            learners_s = reducers_s = GRACE_S
        self._learners_until = min(self._learners_until, now + learners_s)
        self._reducers_until = min(self._reducers_until, now + reducers_s)

    def _abandon(self, error: Exception) -> None:
        """End the run with an error that no other group would avoid."""
        self._pending = None
        self._queued = None
        self.nodes = []
        self._learners.release()
        raise error

    def _continue(self, replies: Replies) -> None:
        """Give the ranks of an inline block their next turn, or end the request."""
        assert self._pending is not None
        waiting = [rank for rank, result in replies.results.items() if result is None]
        request = self._pending.request
        has_turns_left = request.steps and waiting
        if not has_turns_left or (request.atomic and replies.failed()):
            self._end()
            return
        for rank in waiting:
            del replies.results[rank]
        self._submit(sorted(waiting))

    def _learner_replied(self) -> bool:
        assert self._pending is not None
        replies = self._pending.replies
        if any(replies.nodes[rank].kind == "learner" for rank in replies.results):
            return True
        alive = replies.errors.keys() - replies.died()
        return any(replies.nodes[rank].kind == "learner" for rank in alive)

    def _end(self) -> None:
        """Act on the failures of the pending request, and pass its replies to its handler."""
        assert self._pending is not None
        ended = self._pending
        replies = ended.replies
        queued = self._queued
        self._pending = None
        self._queued = None
        if queued is not None and _may_be_followed(ended.request, replies):
            self._begin(queued)
            for rank in queued.replies.calls:
                self._expect(queued.replies, rank)
            # These ranks are missed in the queued block too, and are handled then.
            replies.errors = {}
            replies.late = []
        if replies.failed():
            self._handle_failure(replies)
        ended.done(replies)
        if self._pending is None:
            self._learners.release()

    def _handle_failure(self, replies: Replies) -> None:
        raised = replies.raised()
        sound = [rank for rank in replies.results if replies.nodes[rank].kind == "learner"]
        if len(raised) > len(sound):
            self._abandon(replies.errors[raised[0]])
        died = replies.died()
        self._disband([node for rank, node in enumerate(replies.nodes) if rank not in died])
        for rank in raised:
            error = replies.errors[rank]
            why = f"it raised an error that other learners did not have: {type(error).__name__}"
            self._learners.blame(replies.nodes[rank], f"{why}: {error}"[:400], whole_host=True)
        for rank in replies.late:
            self._leave_out_late(replies.nodes[rank])

    def _leave_out_late(self, node: ActorHandle) -> None:
        key = "learner" if node.kind == "learner" else "node"
        self._driver.journal.write(
            f"{node.kind}/late",
            step=self._learners.steps,
            why="did not respond to the other ranks",
            **{key: node.name},
        )
        for membership in self._memberships:
            membership.wait_for(node.name)

    def _disband(self, nodes: Sequence[ActorHandle]) -> None:
        self.nodes = []
        for node in nodes:
            self._roll_back(node)

    def _roll_back(self, node: ActorHandle) -> None:
        call = self._driver.executor.call(node, "roll_back", self.attempt)
        failed = on_actor_lost(partial(self.lose, node))
        raised = partial(self._learners.failed, node) if node.kind == "learner" else None
        within_s = self._learners.first_call_s + self._silent_s  # a queued block may precede it
        self._driver.dispatcher.expect(
            call, lambda _: None, failed, within_s, once_begun=True, raised=raised
        )


def _may_be_followed(block: Request, replies: Replies) -> bool:
    """Return whether all ranks may have finished a block, and so taken steps of the next one."""
    if replies.faults or not replies.results or replies.errors.keys() - replies.died():
        return False
    return all(report.goes_on(block.steps) for report in replies.results.values())


def _ignore(outcome: object) -> None:
    """Handle the result or the error of a call that was given up."""


def _missing(replies: Replies) -> list[int]:
    return [r for r in replies.calls if r not in replies.results and r not in replies.errors]
