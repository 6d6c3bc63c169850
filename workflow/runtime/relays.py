"""One relay per node, which passes a single call of the driver on to all of the node's learners.

    driver ──one call──▶ relay ──one call each──▶ learners

The driver still has a future for each learner. A relay replies once all have finished, or early if
one has failed or is late. The driver then sends the unfinished calls directly, as it does if the
relay dies or hangs. Relayed calls are numbered, and a learner executes each only once. Faults
therefore look the same as without a relay.

Ray orders only the calls of one caller. A direct call therefore follows direct copies of the
learner's pending relayed calls. A relayed one takes a small result of the last direct call as an
argument, its *token*.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import ray
import ray.exceptions

from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.runtime.ray_private.scheduling import on_node

log = logging.getLogger(__name__)

SILENT_S = 4.0  # before a relay is asked whether it is alive, and again for its answer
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


class Outcomes:
    """A learner's record of its last relayed calls, each of which may arrive several times."""

    def __init__(self) -> None:
        self._known: dict[int, Finished | Exception] = {}

    def once(self, number: int, work: Callable[[], Any]) -> Any:
        """Return the result of a call or raise its error. Nobody awaits a forgotten one."""
        if number not in self._known:
            if len(self._known) == THREADS:
                if number < min(self._known):
                    return None
                del self._known[min(self._known)]
            try:
                self._known[number] = Finished(work())
            except Exception as e:
                self._known[number] = e
        outcome = self._known[number]
        if isinstance(outcome, Exception):
            raise outcome
        return outcome.value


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
    ) -> dict[str, Finished]:
        """Make calls, and return the results of those that succeed in time, by name.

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
            pending = {
                self._actors[name].invoke_once.remote(call.order, *call.references): name
                for name, call in calls.items()
            }
        outcomes = {}
        timeout_s = None
        while pending and (done := ray.wait([*pending], timeout=timeout_s)[0]):
            try:
                outcomes[pending.pop(done[0])] = Finished(ray.get(done[0]))
            except ray.exceptions.RayError:
                break
            timeout_s = LATE_S
        return outcomes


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
    probe: Any  # the reference of the last `Relay.ready`
    is_ready: bool = False
    silent_since: float = 0.0  # its last answer, or the last question to it
    requests: int = 0
    known: dict[str, ActorHandle] = field(default_factory=dict)  # whose handles it has


@dataclass(eq=False, kw_only=True)
class RelayedCall(ActorFuture):
    """A call through a relay. Its `reference` is that of the whole reply, until that is opened."""

    request: _Request | None = field(repr=False)
    relay: _Connection = field(repr=False)
    invocation: Invocation | None = field(repr=False)  # until the reply is opened
    direct: Any = field(default=None, repr=False)  # the reference of its direct copy
    finished: Finished | None = field(default=None, repr=False)


@dataclass(eq=False)
class _Request:
    """One call to a relay."""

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
        self._requests: list[_Request] = []  # whose reply has not been opened
        self._numbers = itertools.count()
        self._relayed: dict[ActorHandle, list[RelayedCall]] = {}  # those that await their reply
        self._direct: dict[ActorHandle, Any] = {}  # the reference of the last direct call

    def is_ready(self, node_id: str, may_start: Callable[[], bool]) -> bool:
        """Return whether a node's relay is running. Start it if there is none."""
        if node_id not in self._relays:
            if not may_start():
                return False
            actor = self._start(node_id)
            self._relays[node_id] = _Connection(actor, actor.ready.remote())
        relay = self._relays[node_id]
        if not relay.is_ready and ray.wait([relay.probe], timeout=0)[0]:
            try:
                ray.get(relay.probe)
            except ray.exceptions.RayError:
                return False  # the node's learners are called directly
            relay.is_ready = True
        return relay.is_ready

    def send(
        self, node_id: str, method: str, calls: Mapping[ActorHandle, Invocation]
    ) -> list[RelayedCall]:
        """Call actors through the relay of their node, which must be ready."""
        relay = self._relays[node_id]
        new = {node.name: node for node in calls if relay.known.get(node.name) is not node}
        relay.known |= new
        busy = self._busy(calls)
        number = next(self._numbers)
        calls = {node: call._replace(order=(number, call.order)) for node, call in calls.items()}
        named = {}
        for node, call in calls.items():
            # The direct call itself is no token, because its error would fail this one too.
            tokens = [node.engine.about.remote()] if node in busy else []
            named[node.name] = Invocation(call.order, [*call.references, *tokens])
        handles = {name: node.engine for name, node in new.items()}
        request = _Request(relay.actor.forward.remote(relay.requests, handles, named))
        relay.requests += 1
        request.calls = [
            RelayedCall(
                node=node,
                method=method,
                reference=request.reply,
                payloads=(),
                request=request,
                relay=relay,
                invocation=calls[node],
            )
            for node in calls
        ]
        for sent in request.calls:
            self._relayed.setdefault(sent.node, []).append(sent)
        self._requests.append(request)
        return request.calls

    def _busy(self, nodes: Mapping[ActorHandle, Invocation]) -> set[ActorHandle]:
        """Return the actors that may not have finished their direct calls, and forget those."""
        last = {self._direct.pop(node): node for node in nodes if node in self._direct}
        if not last:
            return set()
        _, pending = ray.wait([*last], num_returns=len(last), timeout=0, fetch_local=False)
        return {last[reference] for reference in pending}

    def send_directly(self, node: ActorHandle, until: RelayedCall | None = None) -> None:
        """Copy an actor's pending relayed calls, so that a direct call cannot overtake them."""
        for call in self._relayed.get(node, ()):
            if call.direct is None and call.invocation is not None:
                order, references = call.invocation
                call.direct = self._direct[node] = node.engine.invoke_once.remote(
                    order, *references
                )
            if call is until:
                break

    def note_direct(self, node: ActorHandle, reference: Any) -> None:
        """Record a direct call to an actor."""
        if node.kind == "learner" and (self._relays or node in self._direct):
            self._direct[node] = reference

    def open(self, call: RelayedCall) -> None:
        """Wait for the relay's reply to a call, and pass its contents to all that it concerns."""
        while (request := call.request) is not None:
            try:
                outcomes = ray.get(request.reply, timeout=LATE_S)
            except ray.exceptions.GetTimeoutError:
                self.watch()
            except ray.exceptions.RayError:
                self._retire(call, "died")
            else:
                call.relay.silent_since = time.monotonic()
                self._settle(request, outcomes)

    def watch(self) -> None:
        """Retire the relays that have work and do not answer."""
        now = time.monotonic()
        for request in [*self._requests]:
            call = request.calls[0]
            relay = call.relay
            if call.request is None or now < max(relay.silent_since, call.made_at) + SILENT_S:
                continue
            if ray.wait([request.reply], timeout=0)[0]:  # the driver may have given up its calls
                self.open(call)
            elif ray.wait([relay.probe], timeout=LATE_S)[0]:
                relay.probe = relay.actor.ready.remote()
                relay.silent_since = now
            else:
                self._retire(call, "does not answer")

    def _settle(self, request: _Request, outcomes: Mapping[str, Finished]) -> None:
        self._requests.remove(request)
        for call in request.calls:
            call.finished = outcomes.get(call.node.name)
            if call.finished is None:
                self.send_directly(call.node, until=call)
                call.reference = call.direct
            call.request = call.invocation = None
            self._relayed[call.node].remove(call)
            if not self._relayed[call.node]:
                del self._relayed[call.node]

    def _retire(self, call: RelayedCall, why: str) -> None:
        """Ask a relay's learners directly. The next call to their node starts another relay."""
        log.warning("The relay on %s %s. Its learners are asked directly.", call.node.host, why)
        relay = call.relay
        self._relays = {node: other for node, other in self._relays.items() if other is not relay}
        for request in [one for one in self._requests if one.calls[0].relay is relay]:
            self._settle(request, {})

    def forget(self, node: ActorHandle) -> None:
        """Drop an actor that is being killed."""
        self._direct.pop(node, None)

    def close(self) -> None:
        """End all relays."""
        self._relays.clear()
        self._relayed.clear()
        self._requests.clear()
        self._direct.clear()
