"""One relay per node, which passes a single call of the driver on to all of the node's learners.

    driver ──one call──▶ relay ──one call each──▶ learners

The driver still has a future for each learner. A relay replies once all have finished, or early if
one has failed or is late. For the unfinished calls it then returns references, which the driver
awaits itself. Faults therefore look the same as without a relay.

Ray orders only the calls of one caller. A direct call and a relayed one to the same learner are
ordered by a *token*: a small result of the earlier one, which the later one takes as an argument.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import ray
import ray.exceptions

from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.runtime.ray_private.scheduling import on_node

FEWEST = 4  # calls to one node that are worth a relay
LATE_S = 0.25  # after the last result; less than the ranks get after one of them has timed out
THREADS = 8  # more than the requests that can be pending at once


class Invocation(NamedTuple):
    """The arguments of an actor's `invoke`. Ray resolves the references before it runs."""

    order: Any
    references: Sequence[Any]


class Finished(NamedTuple):
    """The result of a call that succeeded."""

    value: Any


class Relay:
    """The actor. It holds only the handles of the learners."""

    def __init__(self) -> None:
        self._actors: dict[str, Any] = {}
        self._next = 0  # the number of the request to submit next
        self._turn = threading.Condition()

    def ready(self) -> None:
        """Do nothing; the call completes once the relay has started."""

    def forward(
        self, number: int, actors: Mapping[str, Any], calls: Mapping[str, Invocation]
    ) -> tuple[None, dict[str, Any]]:
        """Make calls, and return a token and, by name, `Finished` or the reference of each.

        Args:
            number: Counts the requests, which different threads execute.
            actors: The handles that are new, by name.
            calls: By the actor's name.
        """
        with self._turn:
            self._turn.wait_for(lambda: self._next == number)
            self._next += 1
            self._turn.notify_all()
            self._actors |= actors
            outcomes = {
                name: self._actors[name].invoke.remote(call.order, *call.references)
                for name, call in calls.items()
            }
        pending = {reference: name for name, reference in outcomes.items()}
        timeout_s = None
        while pending and (done := ray.wait([*pending], timeout=timeout_s)[0]):
            try:
                outcomes[pending.pop(done[0])] = Finished(ray.get(done[0]))
            except ray.exceptions.RayError:
                break
            timeout_s = LATE_S
        return None, outcomes


def start_relay(node_id: str) -> Any:
    """Start a `Relay` on a node, and return its handle."""
    actor_class: Any = ray.remote(Relay)
    place = on_node(node_id, strict=True)
    options = {"num_cpus": 0, "max_restarts": 0, "max_concurrency": THREADS}
    return actor_class.options(**options, scheduling_strategy=place).remote()


@dataclass(eq=False)
class _Connection:
    """The driver's view of a relay. Ray ends the actor with the last reference to this."""

    actor: Any
    starting: Any  # the reference of `Relay.ready`, until that has completed
    requests: int = 0
    known: dict[str, ActorHandle] = field(default_factory=dict)  # whose handles it has


@dataclass(eq=False, kw_only=True)
class RelayedCall(ActorFuture):
    """A call through a relay. Its `reference` is that of the whole reply, until that is opened."""

    request: _Request | None = field(repr=False)
    relay: _Connection = field(repr=False)  # which owns the reference of an unfinished call
    finished: Finished | None = field(default=None, repr=False)


@dataclass(eq=False)
class _Request:
    """One call to a relay."""

    token: Any
    reply: Any
    calls: list[RelayedCall] = field(default_factory=list)


class Relays:
    """Starts the relays as they are needed, and keeps direct and relayed calls in order.

    Args:
        start: Starts the relay of the node with a given ID.
    """

    def __init__(self, start: Callable[[str], Any] = start_relay) -> None:
        self._start = start
        self._relays: dict[str, _Connection] = {}  # by node ID
        self._relayed: dict[ActorHandle, RelayedCall] = {}  # the last call, if it was relayed
        self._direct: dict[ActorHandle, Any] = {}  # the reference of the last call otherwise

    def is_ready(self, node_id: str, may_start: Callable[[], bool]) -> bool:
        """Return whether a node's relay is running. Start it if there is none."""
        if node_id not in self._relays:
            if not may_start():
                return False
            actor = self._start(node_id)
            self._relays[node_id] = _Connection(actor, actor.ready.remote())
        relay = self._relays[node_id]
        if relay.starting is not None and ray.wait([relay.starting], timeout=0)[0]:
            try:
                ray.get(relay.starting)
            except ray.exceptions.RayError:
                return False  # the node's learners are called directly
            relay.starting = None
        return relay.starting is None

    def send(
        self, node_id: str, method: str, calls: Mapping[ActorHandle, Invocation]
    ) -> list[RelayedCall]:
        """Call actors through the relay of their node, which must be ready."""
        relay = self._relays[node_id]
        new = {node.name: node for node in calls if relay.known.get(node.name) is not node}
        relay.known |= new
        busy = self._busy(calls)
        named = {}
        for node, call in calls.items():
            # The direct call itself is no token, because its error would fail this one too.
            tokens = [node.engine.about.remote()] if node in busy else []
            named[node.name] = Invocation(call.order, [*call.references, *tokens])
        handles = {name: node.engine for name, node in new.items()}
        forward = relay.actor.forward.options(num_returns=2)
        request = _Request(*forward.remote(relay.requests, handles, named))
        relay.requests += 1
        request.calls = [
            RelayedCall(
                node=node,
                method=method,
                reference=request.reply,
                payloads=(),
                request=request,
                relay=relay,
            )
            for node in calls
        ]
        self._relayed |= zip(calls, request.calls, strict=True)
        return request.calls

    def _busy(self, nodes: Mapping[ActorHandle, Invocation]) -> set[ActorHandle]:
        """Return the actors that may not have finished their direct calls, and forget those."""
        last = {self._direct.pop(node): node for node in nodes if node in self._direct}
        if not last:
            return set()
        _, pending = ray.wait([*last], num_returns=len(last), timeout=0, fetch_local=False)
        return {last[reference] for reference in pending}

    def tokens(self, node: ActorHandle) -> list[Any]:
        """Return what a direct call to an actor has to wait for."""
        call = self._relayed.get(node)
        return [call.request.token] if call and call.request else []

    def note_direct(self, node: ActorHandle, reference: Any) -> None:
        """Record a direct call to an actor."""
        if self._relays and node.kind == "learner":
            self._direct[node] = reference

    def open(self, call: RelayedCall) -> None:
        """Wait for the relay's reply to a call, and pass its contents to all that it concerns."""
        request = call.request
        if request is None:
            return
        try:
            outcomes = ray.get(request.reply)
        except ray.exceptions.RayError:  # each call fails with this error
            self._retire(call.relay)
            outcomes = {}
        for each in request.calls:
            each.request = None
            outcome = outcomes.get(each.node.name, request.reply)
            if isinstance(outcome, Finished):
                each.finished = outcome
            else:
                each.reference = outcome

    def forget(self, node: ActorHandle) -> None:
        """Drop an actor that is being killed. If its relay has not replied, that may be why."""
        self._direct.pop(node, None)
        call = self._relayed.pop(node, None)
        if call and call.request and not ray.wait([call.request.token], timeout=0)[0]:
            self._retire(call.relay)

    def _retire(self, relay: _Connection) -> None:
        self._relays = {node: other for node, other in self._relays.items() if other is not relay}

    def close(self) -> None:
        """End all relays."""
        self._relays.clear()
        self._relayed.clear()
        self._direct.clear()
