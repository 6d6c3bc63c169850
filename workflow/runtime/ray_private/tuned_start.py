"""Start Ray quickly, wait as long as its processes live, and end them together.

This replaces private functions of Ray. Import it only if `versions.is_tested()`.
"""

from __future__ import annotations

import logging
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import ray
import ray._private.node
import ray._private.ray_constants
import ray._private.services
import ray._private.worker
import ray._raylet

from workflow.errors import BillowError, ClusterLost, ConfigError
from workflow.runtime.ray_private import fork_server, launcher
from workflow.runtime.ray_private.guards import replaced
from workflow.runtime.ray_variables import START_S
from workflow.system import limits
from workflow.system.process.signals import StopWaiting
from workflow.system.processes import kill_tree

log = logging.getLogger(__name__)

ATTEMPTS = 3
POLL_S = 0.02
LOCAL_NODE_S = 5  # time for a node on the driver's host that is still starting
LOCAL_HEAD = {"RAY_health_check_failure_threshold": "1000000000"}
# A raylet whose agent has died then keeps its actors for 10 s, instead of signing off at once.
OWN_HEAD = {
    "RAY_testing_asio_delay_us": "NodeInfoGcsService.grpc_server.UnregisterNode=60000000:60000000"
}
# The raylet's options for the commands of its children.
CHILDREN = ("--dashboard_agent_command", "--runtime_env_agent_command", "--python_worker_command")
UNUSED_PORTS = ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port")
FATAL = re.compile(r"(?:Check failed|what\(\)|^\w*Error):.{0,300}", re.MULTILINE)  # in Ray's logs

_ENGINE: Any = ray._raylet  # its type stubs are incomplete


@contextmanager
def quiet_driver() -> Iterator[None]:
    """Print no page for each dead actor, and no C++ stack for a stop by SIGTERM."""
    with (
        replaced("ray._private.worker:print_to_stdstream", lambda data, **_: log.debug("%s", data)),
        replaced("ray._private.ray_constants:RAY_DISABLE_FAILURE_SIGNAL_HANDLER", True),
    ):
        yield


def requiring_local_node(address: str) -> AbstractContextManager[None]:
    """Explain promptly that a driver needs a Ray node on its host; Ray searches for a minute."""
    original: Any = ray._private.services.get_node_to_connect_for_driver

    def find(*arguments: Any, **options: Any) -> Any:
        try:
            return original(*arguments, **options | {"timeout_seconds": LOCAL_NODE_S})
        except RuntimeError as e:
            raise ConfigError(
                f"cluster.address: Ray answers at {address}, but {socket.gethostname()} is not a "
                "node of that cluster. Run this command on one of its nodes, or use `billow "
                "submit CONFIG --address http://HEAD:8265`."
            ) from e

    return replaced("ray._private.services:get_node_to_connect_for_driver", find)


class TunedStart:
    """Starts the processes of a node, waits as long as they live, and tries again if one ends.

    Ray itself allows its head and raylet a fixed 30 s, and its agents 15 s. It also waits that long
    for a process that has already crashed.

    Args:
        stopping: Whether to give up, by raising StopWaiting.
        local: The node is a head for one driver, not part of a batch job.
    """

    def __init__(self, stopping: Callable[[], bool], *, local: bool) -> None:
        self._stopping, self._local = stopping, local
        self._head_variables = OWN_HEAD | (LOCAL_HEAD if local else {})
        self._until = time.monotonic() + START_S
        self._processes: list[subprocess.Popen[bytes]] = []
        self._logs: Path | None = None

    def run[T](self, start: Callable[[], T]) -> T:
        """Return the result of a function that starts a node."""
        attempts = 0
        while True:
            attempts += 1
            try:
                with self._configuring_processes(), self._waiting(), _without_monitors():
                    return start()
            except (Exception, StopWaiting) as e:  # Ray raises many kinds
                why = self._explain(e)
                while self._processes:
                    kill_tree((process := self._processes.pop()).pid)
                    process.wait()
                ray.shutdown()
                if isinstance(e, BillowError | StopWaiting):
                    raise
                if attempts == ATTEMPTS or time.monotonic() > self._until:
                    raise ClusterLost(limits.with_advice(why)) from e
                log.warning("Ray did not start, and is started again: %s", e)

    def _explain(self, error: BaseException) -> str:
        words = [f"Ray did not start on {socket.gethostname()}: {str(error).rstrip('.')}."]
        if self._logs is None:
            return f"{words[0]} Check cluster.object_store_mb and RAY_TMPDIR."
        for file in sorted(self._logs.glob("*.err")):
            with suppress(OSError):
                words += FATAL.findall(file.read_text(errors="replace"))[:1]
        if self._local:  # a job removes them
            words.append(f"Its logs are in {self._logs}.")
        return " ".join([*words, "Check the installation with `billow doctor`."])

    def _configuring_processes(self) -> AbstractContextManager[None]:
        """Make the raylet start its children through `launcher`."""
        original: Any = ray._private.services.start_ray_process
        quoted = subprocess.list2cmdline([sys.executable, "-I", "-S", launcher.__file__])  # as Ray

        def with_launcher(word: str) -> str:
            option, _, child = word.partition("=")
            return f"{option}={quoted} {child}" if option in CHILDREN and child else word

        def start(command: list[str], kind: str, *arguments: Any, **options: Any) -> Any:
            own = fork_server.variables() | (self._head_variables if kind == "gcs_server" else {})
            options["env_updates"] = (options.get("env_updates") or {}) | own
            info = original([with_launcher(word) for word in command], kind, *arguments, **options)
            self._processes.append(info.process)
            if self._local:  # it blocks SIGTERM, so Ray would wait a second for it at shutdown
                info.process.terminate = partial(kill_tree, info.process.pid)
            return info

        return replaced("ray._private.services:start_ray_process", start)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Take over the waits for the files in which Ray's processes publish their ports."""
        original: Any = ray._private.node.Node.start_raylet

        def start_raylet(node: Any, *arguments: Any, **options: Any) -> None:
            place = node.get_session_dir_path(), node.node_id
            for name in UNUSED_PORTS:
                _ENGINE.persist_port(*place, name, -1)  # as the minimal agent will
            with socket.socket() as reserved:  # for the agent, so that the raylet need not wait
                reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                reserved.bind((node.node_ip_address, 0))
                node._ray_params.runtime_env_agent_port = reserved.getsockname()[1]
                original(node, *arguments, **options)
                self._port(*place, "runtime_env_agent_port")

        with (
            replaced("ray._private.node:wait_for_persisted_port", self._port),
            replaced("ray._private.node:Node.start_raylet", start_raylet),
        ):
            yield

    def _port(self, folder: str, node_id: str, name: str, **_: Any) -> int:
        self._logs = Path(folder, "logs")
        file = Path(folder, _ENGINE.get_port_filename(node_id, name))
        while not self._stopping():
            for process in self._processes:
                if (code := process.poll()) is not None:
                    program = Path(str(process.args[0])).name  # type: ignore[index]
                    raise RuntimeError(f"{program} ended with exit code {code}")
            with suppress(FileNotFoundError, ValueError):
                return int(file.read_text())
            if time.monotonic() > self._until:
                raise RuntimeError(f"its processes were not ready after {START_S} s")
            time.sleep(POLL_S)
        raise StopWaiting


@contextmanager
def _without_monitors() -> Iterator[None]:
    """Start no autoscaler and no forwarder of logs, which each take a second of CPU time."""
    with (
        replaced("ray._private.node:Node.start_monitor", lambda _: None),
        replaced("ray._private.node:Node.start_log_monitor", lambda _: None),
    ):
        yield
