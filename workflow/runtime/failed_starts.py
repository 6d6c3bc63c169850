"""Find the actors that may be waiting for a worker which died while starting.

Ray does not say which actor the worker was for, so all that are starting on its node are given up.
Their owners replace them, as after any other loss.
"""

from __future__ import annotations

import threading
from collections import Counter
from typing import Any

import ray

from workflow.errors import NOT_STARTED
from workflow.runtime.executor import ActorHandle

ATTEMPTS = 3  # failed starts on a node, with no actor starting there in between


class StartingActors:
    """The actors that have yet to answer their first call. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._first_calls: dict[ActorHandle, Any] = {}  # their references
        self._nodes: dict[ActorHandle, str | None] = {}
        self._failures: Counter[str] = Counter()  # by node ID
        self._reasons: dict[ActorHandle, str] = {}

    def add(self, actor: ActorHandle, first_call: Any, node_id: str | None) -> None:
        """Note a new actor, and its node unless Ray chooses that."""
        with self._lock:
            self._first_calls[actor] = first_call
            self._nodes[actor] = node_id

    def any_left(self) -> bool:
        """Return whether any actor is still starting."""
        with self._lock:
            self._drop_started()
            return bool(self._first_calls)

    def wait_for(self, actor: ActorHandle, timeout_s: float) -> bool:
        """Return whether an actor's start has ended, in success or failure, within the time."""
        first_call = self._first_calls.get(actor)
        if first_call is None:
            return True
        if not ray.wait([first_call], timeout=timeout_s)[0]:
            return False
        with self._lock:
            self._drop(actor)
        return True

    def give_up(self, node_id: str, report: str) -> list[ActorHandle]:
        """Count a failed start on a node, and return the actors that must be killed."""
        with self._lock:
            self._drop_started()
            actors = [actor for actor, node in self._nodes.items() if node in (node_id, None)]
            for actor in actors:
                del self._first_calls[actor], self._nodes[actor]
                self._reasons[actor] = f"{NOT_STARTED}: {report}"
            self._failures[node_id] += bool(actors)
            return actors

    def keeps_failing(self, node_id: str) -> bool:
        return self._failures[node_id] >= ATTEMPTS

    def reason(self, actor: ActorHandle) -> str:
        """Return why an actor was given up, or ""."""
        return self._reasons.get(actor, "")

    def _drop_started(self) -> None:
        if actors := {call: actor for actor, call in self._first_calls.items()}:
            for call in ray.wait([*actors], num_returns=len(actors), timeout=0)[0]:
                self._drop(actors[call])

    def _drop(self, actor: ActorHandle) -> None:
        if self._first_calls.pop(actor, None) is None:
            return
        node_id = self._nodes.pop(actor)
        if node_id is None:
            self._failures.clear()
        else:
            del self._failures[node_id]
