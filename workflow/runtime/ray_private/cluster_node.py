"""A node of a batch job, as `ray start` creates it, and its reports to the driver.

`ray start` itself would run in a process that `guards` cannot reach. The reports travel through
the head's key-value store.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import ray
import ray.exceptions

TIMEOUT_S = 10  # of a request to the head
LIMIT_KEY = b"billow/limit"
FAILED_START_PREFIX = b"billow/failed-start/"  # followed by the node's ID


class StartedNode:
    """The processes of a node. `parameters` are the options of `ray start`, as keywords."""

    def __init__(self, *, head: bool, **parameters: Any) -> None:
        from ray._private.node import Node
        from ray._private.parameter import RayParams

        self._node: Any = Node(RayParams(**parameters), head=head, shutdown_at_exit=False)
        self.head_address: str = self._node.gcs_address
        self.raylet_socket: str = self._node.raylet_socket_name

    def raylet_runs(self) -> bool:
        return self._node.all_processes["raylet"][0].process.poll() is None

    def report_limit(self, text: str) -> None:
        """Tell the driver that this machine has reached a limit."""
        self._put(LIMIT_KEY, text)

    def report_failed_start(self, text: str) -> None:
        """Tell the driver that a worker of this node has died while starting."""
        self._put(FAILED_START_PREFIX + self._node.node_id.encode(), text)

    def _put(self, key: bytes, text: str) -> None:
        with suppress(ray.exceptions.RayError):
            client = self._node.get_gcs_client()
            client.internal_kv_put(key, text.encode(), False, timeout=TIMEOUT_S)


def reported_limit() -> str:
    """Return the limit that a node has reported, or ""."""
    with suppress(ray.exceptions.RayError, AttributeError):
        return bytes(_head().internal_kv_get(LIMIT_KEY, timeout=TIMEOUT_S) or b"").decode()
    return ""


def take_failed_starts() -> dict[str, str]:
    """Remove and return the reports of failed starts, by node ID."""
    reports = {}
    with suppress(ray.exceptions.RayError, AttributeError):
        head = _head()
        for key in head.internal_kv_keys(FAILED_START_PREFIX, timeout=TIMEOUT_S):
            text = head.internal_kv_get(key, timeout=TIMEOUT_S) or b""
            head.internal_kv_del(key, False, timeout=TIMEOUT_S)
            reports[key.removeprefix(FAILED_START_PREFIX).decode()] = text.decode()
    return reports


def _head() -> Any:
    worker: Any = ray._private.worker.global_worker
    return worker.gcs_client
