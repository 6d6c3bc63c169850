"""One helper actor per node, which copies frames into the node's store and does their file I/O.

Replay shards would delay their batches with this work, and Ray tasks would start one process for
each concurrent call. A helper has no state, and its results belong to the driver, so it can be
killed at any time. The next call then starts another.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any

import ray
import ray.exceptions

from workflow.errors import NodeLost
from workflow.runtime.executor import ActorHandle, ProcessInfo, describe_process
from workflow.runtime.placement import ClusterNode
from workflow.runtime.ray_private.scheduling import on_node
from workflow.streams.sst.tuning import release_freed_memory

HELPER = "helper"  # the kind of these actors
FILE_THREADS, COPY_THREADS = 4, 2  # separate, so that a checkpoint does not delay new frames
COPIES = "copies"  # the concurrency group of `copy`


class _Helper:
    def about(self) -> ProcessInfo:
        return describe_process()

    def run(self, work: Callable[[], Any]) -> Any:
        release_freed_memory()  # the frames that earlier calls have read
        return work()

    def copy(self, *objects: Mapping[str, Any]) -> tuple[Any, ...]:
        """Return no metadata, and the objects. Ray keeps a result on the node that returned it."""
        release_freed_memory()  # what Ray has freed after earlier calls
        return (None, *objects)


class NodeHelpers:
    """Starts the helpers as they are needed. Any thread may use it."""

    def __init__(self, ray_works: Callable[[], bool]) -> None:
        self._ray_works = ray_works
        self._lock = threading.Lock()
        self._helpers: dict[str, ActorHandle] = {}  # by node ID
        self._starting: dict[ActorHandle, Any] = {}  # the reference to each one's `about`

    def on(self, node: ClusterNode) -> ActorHandle:
        """Return the helper of a node. Its `host` is None until `note_starts` sees it run.

        Raises:
            NodeLost: The node has none, and Ray cannot start one now.
        """
        with self._lock:
            if node.id not in self._helpers:
                if not self._ray_works():  # the request would never return
                    raise NodeLost(f"Ray cannot start a helper on {node.host}")
                actor_class: Any = ray.remote(concurrency_groups={COPIES: COPY_THREADS})(_Helper)  # type: ignore[call-overload]
                actor = actor_class.options(
                    num_cpus=0,
                    max_restarts=0,
                    max_concurrency=FILE_THREADS,
                    scheduling_strategy=on_node(node.id, strict=True),
                ).remote()
                helper = ActorHandle(name=f"the helper on {node.host}", kind=HELPER, engine=actor)
                self._helpers[node.id] = helper
                self._starting[helper] = actor.about.remote()
            return self._helpers[node.id]

    def note_starts(self) -> None:
        """Record the process and the host of the helpers that have started."""
        with self._lock:
            for helper, about in [*self._starting.items()]:
                if not ray.wait([about], timeout=0)[0]:
                    continue
                del self._starting[helper]
                try:
                    facts = ray.get(about)
                except ray.exceptions.RayError:
                    continue  # its other calls fail too
                helper.pid = facts.pid
                helper.host = facts.host

    def forget(self, helper: ActorHandle) -> None:
        """Drop a helper that has died or is being killed."""
        with self._lock:
            self._helpers = {node: one for node, one in self._helpers.items() if one is not helper}
            self._starting.pop(helper, None)

    def any_starting(self) -> bool:
        return bool(self._starting)

    def starting_on(self, node_id: str) -> list[ActorHandle]:
        """Return the helper of a node, if it has yet to start."""
        with self._lock:
            return [helper for helper in self._starting if helper is self._helpers.get(node_id)]

    def all(self) -> list[ActorHandle]:
        """Return the current helpers."""
        with self._lock:
            return [*self._helpers.values()]
