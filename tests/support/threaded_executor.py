"""An executor with one thread per actor, so that learners can exchange gradients without Ray."""

import functools
import threading
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

from learners.learner import TorchLearner
from learners.peers.learner import PeerLearner
from workflow.driver.run import Run
from workflow.errors import NodeLost
from workflow.runtime.executor import ActorFuture, ActorHandle, InlineExecutor, flatten, unflatten

# PyTorch's generator and settings belong to the process, so these must not run concurrently.
EXCLUSIVE = (
    "__init__",
    "gradient",
    "apply",
    "backward",
    "step",
    "evaluate",
    "imagine",
    "load_state",
)


class ThreadedExecutor:
    """Runs learners in threads and all other actors inline."""

    def __init__(self):
        self._inline, self._threads, self._dead = InlineExecutor(), {}, set()

    def __getattr__(self, name):
        return getattr(self._inline, name)

    def start(self, name, kind, factory, arguments):
        node, call = self._inline.start(name, kind, factory, arguments)
        if kind == "learner":
            self._threads[node] = ThreadPoolExecutor(1)
        return node, call

    def call(self, node: ActorHandle, method, *arguments, payloads=0, wait_s=0.0):
        if node not in self._threads:
            return self._inline.call(node, method, *arguments, payloads=payloads)
        futures = [Future() for _ in range(1 + payloads)]
        flat, spans = flatten(arguments)

        def work():
            try:
                if node not in self._dead:
                    values = getattr(node.engine, method)(*unflatten(map(self.fetch, flat), spans))
                if node in self._dead:
                    raise Killed
                for future, value in zip(futures, values if payloads else [values], strict=True):
                    future.set_result(value)
            except BaseException as error:
                if isinstance(error, Killed):
                    self._dead.add(node)
                    node.engine.roll_back(-1)  # closes its sockets
                    error = NodeLost(f"{node.name}: killed")
                for future in futures:
                    future.set_exception(error)

        self._threads[node].submit(work)
        return ActorFuture(node=node, method=method, receipt=futures[0], payloads=(*futures[1:],))

    def wait(self, calls, timeout_s):
        if calls and all(isinstance(call.receipt, Future) for call in calls):
            wait([call.receipt for call in calls], timeout_s, FIRST_COMPLETED)
        # Looking at the newest call first keeps an actor's results in order.
        done = [c for c in calls[::-1] if not isinstance(c.receipt, Future) or c.receipt.done()]
        return done[::-1]

    def result(self, call):
        return self.fetch(call.receipt)

    def fetch(self, payload):
        return payload.result() if isinstance(payload, Future) else self._inline.fetch(payload)

    def kill(self, node):
        self._dead.add(node)
        self._inline.kill(node)

    def close(self):
        for node, thread in self._threads.items():
            thread.shutdown()
            node.engine.roll_back(-1)


class Killed(BaseException):
    """Ends the actor in which it is raised."""


def use_threads(monkeypatch):
    """Make inline runs use a `ThreadedExecutor`."""
    lock = threading.RLock()

    def exclusive(method):
        @functools.wraps(method)
        def locked(*arguments, **options):
            with lock:
                return method(*arguments, **options)

        return locked

    for name in EXCLUSIVE:
        owner = PeerLearner if name in vars(PeerLearner) else TorchLearner
        monkeypatch.setattr(owner, name, exclusive(getattr(owner, name)))
    monkeypatch.setattr(Run, "_make_host", lambda run: ThreadedExecutor())
