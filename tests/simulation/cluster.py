"""A simulated cluster: actors are coroutines, and time passes only between their events.

It stands in for Ray and for the learners' transport. As on Ray, an actor executes its calls in
order and its results outlive it. Replies of different actors overtake each other.
"""

import copy
import heapq
import itertools
import math
import time
from collections import defaultdict, deque
from dataclasses import dataclass, field

from greenlet import getcurrent, greenlet

from learners.peers.transport import ExchangeFailed, ExchangeTimeout, Transport, peer_disconnected
from workflow.data.recipes import invoke
from workflow.errors import NodeLost, PayloadLost
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    Exclusion,
    ProcessInfo,
    RefItem,
    flatten,
    unflatten,
)

POLL_S = 0.05
COMPUTING = ("gradient", "vote", "evaluate_windows")


class Stuck(BaseException):
    """The run has exceeded its virtual time."""


@dataclass(eq=False)
class Reference:
    """An object that is complete at `ready_at`."""

    value: object = None
    error: Exception | None = None
    ready_at: float = math.inf


@dataclass(eq=False)
class Actor:
    name: str
    hardware: str  # named after the first actor on it
    instance: object = None
    coroutine: greenlet | None = None
    calls: deque = field(default_factory=deque)  # (function, references); the first is running
    frozen_until: float = 0.0
    replied_at: float = 0.0
    dead: bool = False
    transport: SimulatedTransport | None = None


class SimulatedCluster:
    """An `Executor` that also serves as the `time` module of the code under test.

    Args:
        rng: Draws all delays.
        step_s: Typical time for one gradient.
        latency_s: Typical delay of a message.
        batch_bytes: The size that replay shards report for a micro-batch.
        limit_s: Raise `Stuck` after this much virtual time.
        nodes: Among which the replay shards are divided; with 0, each has its own.
    """

    object_store_bytes = 2**29

    def __init__(self, rng, *, step_s, latency_s, batch_bytes, limit_s, nodes=0):
        self.rng, self.step_s, self._latency_s = rng, step_s, latency_s
        self._batch_bytes, self._limit_s = batch_bytes, limit_s
        self._nodes = nodes
        self.now = 1.0
        self.actors = {}  # the newest of each name
        self.injector, self._moved = None, set()  # see `defects`; actors on spare hardware
        self._events, self._order = [], itertools.count()
        self._driver, self.running = getcurrent(), None

    # ------------------------------------------------------------ time

    def monotonic(self):
        return self.now

    # The status and the telemetry use these, whenever real time makes them due.
    localtime, strftime, thread_time = time.localtime, time.strftime, time.thread_time
    time = perf_counter = monotonic

    def sleep(self, seconds):
        until = self.now + seconds
        self.at(until, lambda: None)
        self.block(lambda: self.now >= until, until)

    def latency(self):
        """Draw a delay. One in twenty is much longer than the others."""
        return self._latency_s * self.rng.expovariate(1) * (20 if self.rng.random() < 0.05 else 1)

    def at(self, when, action):
        heapq.heappush(self._events, (when, next(self._order), action))

    def block(self, condition, until=math.inf):
        """Suspend the driver or the running actor until a condition holds, or a time."""
        if (actor := self.running) is not None:
            if until < math.inf:
                self.wake(actor, until)
            while not condition() and self.now < until:
                self._driver.switch()
            return
        while not condition() and self.now < until:
            if self._events and self._events[0][0] <= until:
                when, _, action = heapq.heappop(self._events)
                self.now = max(self.now, when)
                action()
            else:
                self.now = until
            if self.now > self._limit_s:
                raise Stuck

    def wake(self, actor, when):
        """Let an actor check what it is waiting for."""

        def resume():
            if actor.frozen_until > self.now:
                self.at(actor.frozen_until, resume)
            elif not actor.dead:
                self.running = actor
                actor.coroutine.switch()
                self.running = None

        self.at(when, resume)

    # ------------------------------------------------------------ faults

    def freeze(self, name, seconds):
        self.actors[name].frozen_until = self.now + seconds

    def crash(self, actor):
        if actor.dead:
            return
        actor.dead = True
        if actor.transport is not None:
            actor.transport.close()
        if actor.name.startswith("transform") and actor.instance is not None:
            actor.instance.close()  # or the stream would wait for it
        for _, references in actor.calls:
            self._complete(actor, references, error=NodeLost(f"{actor.name}: its process died"))

    # ------------------------------------------------------------ the executor's interface

    def start(self, name, kind, factory, arguments):
        actor = self.actors[name] = Actor(name, "spare" if name in self._moved else name)
        node = ActorHandle(name=name, kind=kind, engine=actor)

        def serve():
            self.sleep(self.rng.uniform(0.1, 2.0))
            actor.instance = factory(**arguments)
            while True:
                self.block(lambda: actor.calls)
                work, references = actor.calls[0]
                try:
                    values, error = work(), None
                except Exception as e:
                    values, error = (), e
                actor.calls.popleft()
                self._complete(actor, references, values, error)

        actor.coroutine = greenlet(serve, self._driver)
        self.wake(actor, self.now)
        return node, self.about(node)

    def about(self, node):
        facts = ProcessInfo(pid=None, host="simulated", peak_bytes=0)
        return self._submit(node, "start", lambda: (facts,), 0)

    def call(self, node, method, *arguments, payloads=0, wait_s=0.0):
        flat, spans = flatten(arguments)

        def work():
            given = unflatten([*map(self.fetch, flat)], spans)
            if method in COMPUTING:
                self.sleep(self.step_s * self.rng.uniform(0.5, 1.5))
            returned = self._poll(node, method, given, wait_s)
            if method == "state":  # as Ray serialises it
                returned = copy.deepcopy(returned)
            for draws in returned[0].draws.values() if method == "serve" else ():
                for draw in draws:
                    draw.size_bytes = self._batch_bytes
            return returned if payloads else (returned,)

        return self._submit(node, method, work, payloads)

    def gather(
        self, node, method, *, most, payloads, wait_s, arguments=(), patient=False, fetched=False
    ):
        def work():
            results, found, until = [], [], self.now + wait_s
            while len(results) < (most if patient else 1):
                returned = self._poll(node, method, arguments, until - self.now)
                if returned is None:
                    break
                results.append(returned[0])
                found += returned[1:]
                if patient:  # the other readers and any fault come in between
                    self.sleep(self.latency())
            return results or None, *found

        future = self._submit(node, method, work, most * payloads)
        each = future.payloads
        future.payloads = tuple(each[i : i + payloads] for i in range(0, len(each), payloads))
        return future

    def wait(self, calls, timeout_s):
        def done():
            return [call for call in calls if call.reference.ready_at <= self.now]

        self.sleep(1e-4)  # the driver's own work
        self.block(done, self.now + timeout_s)
        return done()

    def result(self, call):
        self.block(lambda: call.reference.ready_at <= self.now)
        if call.reference.error is not None:
            raise call.reference.error
        return call.reference.value

    def fetch(self, payload):
        if isinstance(payload, RefItem):
            return self.fetch(payload.reference)[payload.position]
        if not isinstance(payload, Reference):
            return payload
        while payload.ready_at > self.now:
            self.sleep(min(POLL_S, payload.ready_at - self.now) + 1e-9)
        if isinstance(payload.error, NodeLost):
            raise PayloadLost(f"an object was lost ({payload.error})")
        if payload.error is not None:
            raise payload.error
        return payload.value

    def keep(self, value):
        return Reference(value, ready_at=0.0)

    def group_shards(self, count):
        nodes = min(count, self._nodes or count)
        return [[*range(first, count, nodes)] for first in range(nodes)]

    def shortage(self):
        return ""

    def is_too_small(self):
        return False

    def nodes_lost(self):
        return 0

    def gpus(self):
        return 0

    def store_bytes(self):
        return self.object_store_bytes

    def kill(self, node):
        self.crash(node.engine)

    def exclude(self, node, *, whole_host):
        spare = self.injector is not None and self.injector.defect.spare and not self._moved
        if spare:
            self._moved.add(node.name)
        return Exclusion(node.engine.hardware, room=spare)

    def close(self):
        self._events.clear()

    def _poll(self, node, method, arguments, wait_s):
        function, until = getattr(node.engine.instance, method), self.now + wait_s
        while (returned := invoke(function, arguments)) is None and self.now < until:
            self.sleep(POLL_S)
        return returned

    def _submit(self, node, method, work, payloads):
        actor, references = node.engine, [Reference() for _ in range(1 + payloads)]
        if actor.dead:
            self._complete(actor, references, error=NodeLost(f"{actor.name}: its process died"))
        else:
            actor.calls.append((work, references))
            self.wake(actor, self.now + self.latency())
        receipt, *rest = references
        return ActorFuture(node=node, method=method, reference=receipt, payloads=tuple(rest))

    def _complete(self, actor, references, values=(), error=None):
        actor.replied_at = max(actor.replied_at, self.now + self.latency())
        for reference, value in itertools.zip_longest(references, values):
            reference.value, reference.error, reference.ready_at = value, error, actor.replied_at
        self.at(actor.replied_at, lambda: None)

    def taking_a_step(self, method):
        """Let time pass in a step that uses no transport."""

        def slow(*arguments, **options):
            self.sleep(self.step_s * self.rng.uniform(0.5, 1.5))
            return method(*arguments, **options)

        return slow

    def make_transport(self, group, capacity):
        self.running.transport = SimulatedTransport(group, self, self.running)
        return self.running.transport


class SimulatedTransport(Transport):
    """Copies tensors between coroutines. A crash loses the messages that are under way."""

    overlaps = False

    def __init__(self, group, cluster, actor):
        super().__init__(group)
        self._cluster, self.actor, self.endpoint = cluster, actor, self
        self._peers, self._arrival = {}, defaultdict(float)
        self.inbox, self.closed = defaultdict(deque), False

    def connect(self, endpoints):
        if not all(isinstance(peer, SimulatedTransport) for peer in endpoints):
            raise ExchangeFailed("a peer is not listening")
        self._peers = {rank: peer for rank, peer in enumerate(endpoints) if peer is not self}
        self.start({}, {})()

    def start(self, send, receive):
        cluster = self._cluster
        cluster.sleep(cluster.step_s * cluster.rng.uniform(0.25, 0.75))  # twice in each step
        if cluster.injector is not None:
            cluster.injector.before_sending(self.actor)
        for rank, peer in self._peers.items():
            tensors = [tensor.clone() for tensor in send.get(rank, ())]
            self.sent_bytes += sum(tensor.nbytes for tensor in tensors)
            if cluster.injector is not None:
                tensors = cluster.injector.deliver(self.actor, peer.actor, tensors)
            if tensors is not None:
                self._send(rank, peer, tensors)

        def wait():
            inboxes = [self.inbox[rank] for rank in self._peers]

            def closed():  # as real transports do, it stops waiting once any peer has left
                place = 0 if all(inboxes) else -1
                return any(inbox and inbox[place] is None for inbox in inboxes)

            self.waiting_for(0)
            cluster.block(lambda: all(inboxes) or closed(), cluster.now + self.timeout_s)
            self.waiting_for(None)
            if closed():
                raise peer_disconnected()
            if not all(inboxes):
                raise ExchangeTimeout("late")
            received = {rank: self.inbox[rank].popleft() for rank in self._peers}
            for rank, tensors in received.items():
                if [*map(len, tensors)] != [*map(len, receive.get(rank, ()))]:
                    raise ExchangeFailed("a peer sent tensors of unexpected sizes")
            return received

        return wait

    def _send(self, rank, peer, message):
        def arrive():
            if message is None or not self.actor.dead:
                peer.inbox[self.group.rank].append(message)
                self._cluster.wake(peer.actor, self._cluster.now)

        when = self._arrival[rank] = max(
            self._arrival[rank], self._cluster.now + self._cluster.latency()
        )
        self._cluster.at(when, arrive)

    def close(self):
        if not self.closed:
            self.closed = True
            for rank, peer in self._peers.items():
                self._send(rank, peer, None)
