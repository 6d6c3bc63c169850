"""Start and stop Ray without outside requests and without giving up the process's signals.

Every use of Ray's private interfaces is in this module, is guarded, and has a test.
"""

from __future__ import annotations

import atexit
import inspect
import logging
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import psutil
import ray
import ray._private.node
import ray._private.parameter
import ray._private.ray_constants
import ray._private.services
import ray._private.utils
import ray._private.worker
import ray._raylet
import ray.exceptions
from ray.job_config import JobConfig
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from workflow.errors import BillowError, ClusterLost, ConfigError, MachineLimit
from workflow.process.signals import STOPS, StopWaiting
from workflow.runtime import fork_server, ray_folders
from workflow.runtime.node_monitor import NodeMonitor
from workflow.runtime.ray_variables import LOCAL_RAY, NO_ROUTE_LOOKUP, OWN_RAY, QUIET
from workflow.runtime.ray_variables import START_S as START_S
from workflow.utils import gpus, limits
from workflow.utils.network import LOOPBACK, address_towards
from workflow.utils.processes import python_environment

log = logging.getLogger(__name__)

T = TypeVar("T")
ATTEMPTS = 3
POLL_S = 0.02
LOCAL_HEAD = {"RAY_health_check_failure_threshold": "1000000000"}
# A raylet whose agent has died then keeps its actors for 10 s, instead of signing off at once.
OWN_HEAD = {
    "RAY_testing_asio_delay_us": "NodeInfoGcsService.grpc_server.UnregisterNode=60000000:60000000"
}
CONNECT_S = 10  # time for a head or a local node that is still starting
# A silent node counts as dead after about 30 s, which is below the run's timeouts.
HEALTH_CHECKS = {"period_ms": 2000, "timeout_ms": 6000, "failure_threshold": 4}
# The raylet's options for the commands of its children.
CHILDREN = ("--dashboard_agent_command", "--runtime_env_agent_command", "--python_worker_command")
UNUSED_PORTS = ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port")
FATAL = re.compile(r"(?:Check failed|what\(\)|^\w*Error):.{0,300}", re.MULTILINE)  # in Ray's logs
LIMIT_KEY = b"billow/limit"  # in the head's key-value store

_ENGINE: Any = ray._raylet  # its type stubs are incomplete
_lock = threading.Lock()
_users = 0  # runs in this process that share the Ray which `acquire` started
_stopped = threading.Event()
_spill_links: list[Path] = []  # of the nodes that this process started


def start_ray(
    address: str | None, object_store_mb: int, *, stopping: Callable[[], bool] = bool
) -> None:
    """Connect to the cluster at `address`, or start Ray on this machine.

    Raises:
        ConfigError: The cluster cannot be reached.
        MachineLimit: A limit of this machine is too low for Ray.
        ClusterLost: Ray did not start.
        StopWaiting: `stopping` returned True while Ray was starting.
    """
    limits.check_limits(store_bytes=0 if address else object_store_mb * 2**20)
    os.environ |= QUIET
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    options: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}
    ids, amd = gpus.listed(), gpus.is_amd(os.environ)
    if amd:  # Ray refuses ROCR's variable alone, and finds these GPUs only with an extra package
        os.environ |= gpus.only(ids or ())
    if address is None:
        os.environ.update(OWN_RAY | LOCAL_RAY | os.environ)
        _require_token()
        os.environ |= python_environment()
        options |= {
            "job_config": _DriverSearchPath(),
            "_node_ip_address": LOOPBACK,
            "_temp_dir": str(ray_folders.temp_base() / "ray"),
            "object_spilling_directory": _spill_directory(),
            "include_dashboard": False,
            "object_store_memory": object_store_mb * 2**20,
            "num_cpus": len(os.sched_getaffinity(0)),
            "num_gpus": len(ids) if ids is not None and amd else None,
        }
        own_address = LOOPBACK
    else:
        _check_reachable(address)
        own_address = address_towards(address.rpartition(":")[0]) or LOOPBACK
    # Ray prints a page for each dead actor, where the journal has a line, and a C++ stack for
    # SIGTERM, which is an ordinary way to stop a run.
    _replace(ray._private.worker, "print_to_stdstream", lambda data, **_: log.debug("%s", data))
    _replace(ray._private.ray_constants, "RAY_DISABLE_FAILURE_SIGNAL_HANDLER", True)
    try:
        with _at_address(own_address), _without_monitors():
            _init_in_thread(stopping, address=address or "local", **options)
    except BillowError:
        raise
    except (ConnectionError, ValueError, RuntimeError, ray.exceptions.RayError) as e:
        raise ConfigError(
            f"cluster.address: cannot reach Ray at {address}: {e}. "
            "Leave the address out to start Ray here."
        ) from e
    # The head's processes block SIGTERM, so Ray would wait a second for each at shutdown.
    node = getattr(ray._private.worker, "_global_node", None)
    for started in getattr(node, "all_processes", {}).values():
        for info in started:
            info.process.terminate = partial(_kill_tree, info.process.pid)


def start_node(
    *,
    head: str | None,
    address: str,
    folder: str,
    object_store_mb: int,
    labels: dict[str, str],
    stopping: Callable[[], bool] = bool,
    on_loss: Callable[[str], None] = log.error,
) -> tuple[str, Callable[[], bool]]:
    """Start a cluster node on free ports. The caller must end its processes, then `clean_up`.

    Args:
        head: Address of the head to join, or None to start one.
        address: This node's IP address.
        folder: A private folder for sockets and logs.
        object_store_mb: Size of the object store in MiB.
        labels: Ray labels of the node.
        stopping: Whether to give up the start, by raising StopWaiting.
        on_loss: Called with the reason when one of the node's processes has ended.

    Returns:
        The head's address, and a function that tells whether the node's actors still work.
    """
    limits.check_limits(store_bytes=object_store_mb * 2**20)
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    os.environ.update(OWN_RAY | os.environ)
    for name, value in HEALTH_CHECKS.items():
        os.environ.setdefault(f"RAY_health_check_{name}", str(value))
    cpus = len(os.sched_getaffinity(0))
    parameters = partial(
        ray._private.parameter.RayParams,
        gcs_address=head,
        node_ip_address=address,
        num_cpus=min(cpus, int(os.environ.get("SLURM_CPUS_ON_NODE", cpus))),
        num_gpus=len(gpus.listed() or ()),
        object_store_memory=object_store_mb * 2**20,
        temp_dir=folder,
        object_spilling_directory=_spill_directory(),
        labels=labels,
        include_dashboard=False,
        include_log_monitor=False,  # type: ignore[arg-type]
        no_monitor=True,
        dashboard_agent_listen_port=0,
    )
    with _at_address(address), without_api_server():
        node = _Start(stopping, local=False).run(
            lambda: ray._private.node.Node(parameters(), head=head is None, shutdown_at_exit=False)
        )
    monitor = NodeMonitor(node.raylet_socket_name, own=True)
    reported = False

    def alive() -> bool:
        nonlocal reported
        dead = monitor.raylet_dead()
        if monitor.problem is not None and not reported:
            reported, text = True, str(monitor.problem)
            if isinstance(monitor.problem, MachineLimit):  # the driver ends the run
                with suppress(ray.exceptions.RayError):
                    client = node.get_gcs_client()  # type: ignore[no-untyped-call]
                    client.internal_kv_put(LIMIT_KEY, text.encode(), False, timeout=CONNECT_S)
            else:
                on_loss(text)
        return not dead and node.all_processes["raylet"][0].process.poll() is None

    return node.gcs_address, alive


def raylet_socket() -> str:
    """Return the socket of the node that this process is connected to, or "" if it is remote."""
    return getattr(getattr(ray._private.worker, "_global_node", None), "raylet_socket_name", "")


def reported_limit() -> str:
    """Return the limit that a node from `start_node` has reached, or ""."""
    with suppress(ray.exceptions.RayError, AttributeError):
        worker: Any = ray._private.worker.global_worker
        return bytes(
            worker.gcs_client.internal_kv_get(LIMIT_KEY, timeout=CONNECT_S) or b""
        ).decode()
    return ""


def clean_up() -> None:
    """Remove the spill folders of the nodes that this process started."""
    while _spill_links:
        ray_folders.remove_spill_link(_spill_links.pop())


@atexit.register
def _shut_down() -> None:
    if _spill_links:
        ray.shutdown()  # first, as it creates the folder again
        clean_up()


def _spill_directory() -> str | None:
    if "RAY_object_spilling_config" in os.environ:
        return None
    _spill_links.append(ray_folders.make_spill_link())
    return str(_spill_links[-1])


def on_node(node_id: str, *, strict: bool) -> NodeAffinitySchedulingStrategy:
    """Return the strategy to run on a node or, unless `strict`, elsewhere if it has no room."""
    return NodeAffinitySchedulingStrategy(
        node_id, soft=not strict, _spill_on_unavailable=not strict
    )


def _check_reachable(address: str) -> None:
    """Fail early, where Ray would retry for minutes."""
    if address.startswith(("http://", "https://")):
        raise ConfigError(
            f"cluster.address: {address} is a job server. Use `billow submit CONFIG --address "
            f"{address}`, or give the head's HOST:PORT."
        )
    host, _, port = address.rpartition(":")
    until = time.monotonic() + CONNECT_S
    while port.isdecimal() and "://" not in host:
        try:
            socket.create_connection((host.strip("[]"), int(port)), CONNECT_S).close()
            return
        except OSError as e:
            if time.monotonic() > until or not isinstance(e, ConnectionRefusedError):
                raise ConfigError(
                    f"cluster.address: cannot reach Ray at {address} from {socket.gethostname()}: "
                    f"{e}. Check the address, or leave it out to start Ray here."
                ) from e
            time.sleep(0.5)


@contextmanager
def _requiring_local_node(address: str) -> Iterator[None]:
    """Explain promptly that a driver needs a Ray node on its host; Ray searches for a minute."""
    services, name = ray._private.services, "get_node_to_connect_for_driver"
    original = getattr(services, name, None)
    if original is None or address == "local":
        yield
        return

    def find(*arguments: Any, **options: Any) -> Any:
        if "timeout_seconds" in inspect.signature(original).parameters:
            options["timeout_seconds"] = CONNECT_S // 2
        try:
            return original(*arguments, **options)
        except RuntimeError as e:
            raise ConfigError(
                f"cluster.address: Ray answers at {address}, but {socket.gethostname()} is not a "
                "node of that cluster. Run this command on one of its nodes, or use `billow "
                "submit CONFIG --address http://HEAD:8265`."
            ) from e

    with _replaced(services, name, find):
        yield


def _at_address(address: str) -> AbstractContextManager[None]:
    """Tell Ray this host's address, which it would find by looking up the route to 8.8.8.8."""
    return _replaced(
        ray._private.services, "node_ip_address_from_perspective", lambda *_, **__: address
    )


class _Start:
    """Starts the processes of a node, waits as long as they live, and tries again if one ends.

    Ray itself allows its head and raylet a fixed 30 s, and its agents 15 s. It also waits that long
    for a process that has already crashed.
    """

    def __init__(self, stopping: Callable[[], bool], *, local: bool) -> None:
        self._stopping, self._local = stopping, local
        self._head_variables = OWN_HEAD | (LOCAL_HEAD if local else {})
        self._until = time.monotonic() + START_S
        self._processes: list[subprocess.Popen[bytes]] = []
        self._logs: Path | None = None

    def run(self, start: Callable[[], T]) -> T:
        """Return the result of a function that starts a node."""
        attempts = 0
        while True:
            attempts += 1
            try:
                with self._configuring_processes(), self._waiting():
                    return start()
            except (Exception, StopWaiting) as e:  # Ray raises many kinds
                why = self._explain(e)
                while self._processes:
                    _kill_tree((process := self._processes.pop()).pid)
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
        """Make the processes that Ray starts look up no route, and die with the raylet."""
        original: Any = getattr(ray._private.services, "start_ray_process", None)
        script = str(Path(__file__).with_name("ray_agent.py"))
        launcher = subprocess.list2cmdline([sys.executable, "-I", "-S", script])  # as Ray quotes it

        def with_launcher(word: str) -> str:
            option, _, agent = word.partition("=")
            return f"{option}={launcher} {agent}" if option in CHILDREN and agent else word

        def start(command: list[str], kind: str, *arguments: Any, **options: Any) -> Any:
            own = NO_ROUTE_LOOKUP | (self._head_variables if kind == "gcs_server" else {})
            own |= fork_server.variables()
            options["env_updates"] = (options.get("env_updates") or {}) | own
            info = original([with_launcher(word) for word in command], kind, *arguments, **options)
            self._processes.append(info.process)
            return info

        return _replaced(ray._private.services, "start_ray_process", start)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Take over the waits for the files in which Ray's processes publish their ports."""
        module = ray._private.node
        if not hasattr(module, "wait_for_persisted_port"):  # older versions choose ports up front
            yield
            return
        original: Any = module.Node.start_raylet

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
            _replaced(module, "wait_for_persisted_port", self._port),
            _replaced(module.Node, "start_raylet", start_raylet),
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
    node = ray._private.node.Node
    with (
        _replaced(node, "start_monitor", lambda _: None),
        _replaced(node, "start_log_monitor", lambda _: None),
    ):
        yield


def _kill_tree(pid: int) -> None:
    """Kill a process with its descendants."""
    with suppress(psutil.Error):
        parent = psutil.Process(pid)
        for process in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.Error):
                process.kill()


def acquire(
    address: str | None, object_store_mb: int, *, stopping: Callable[[], bool] = bool
) -> bool:
    """Make Ray available to a run, and return whether the run must call `release`.

    A Ray that the caller initialised is used as it is and never shut down.
    """
    global _users
    with _lock:
        if not _users:
            if ray.is_initialized():
                return False
            start_ray(address, object_store_mb, stopping=stopping)
        _users += 1
        return True


def release() -> None:
    """Shut Ray down once the last run that acquired it has finished."""
    global _users
    with _lock:
        _users -= 1
        if not _users:
            ray.shutdown()
            _stopped.set()
            clean_up()


@contextmanager
def without_api_server() -> Iterator[None]:
    """Start Ray heads without their API server process while the body runs.

    With the dashboard off, that process only collects usage statistics. Even when those are
    disabled it queries cloud metadata addresses and may post a report, and no option prevents it.
    Each node's agent stays minimal even if `ray[default]` is installed.

    Raises:
        ConfigError: This version of Ray starts the process in another way.
    """
    node = ray._private.node.Node
    if not hasattr(node, "start_api_server"):
        raise ConfigError(
            f"Billow cannot keep Ray {ray.__version__} from querying cloud metadata addresses. "
            "Install ray<2.62, or run with --inline."
        )
    with (
        _replaced(node, "start_api_server", lambda *_, **__: None),
        _replaced(ray._private.utils, "get_dashboard_dependency_error", ImportError),
    ):
        yield


@contextmanager
def _replaced(owner: object, name: str, value: object) -> Iterator[None]:
    original = getattr(owner, name, None)
    _replace(owner, name, value)
    try:
        yield
    finally:
        if original is not None:
            setattr(owner, name, original)


def _init_in_thread(stopping: Callable[[], bool], **options: Any) -> None:
    """Call `ray.init` in a thread that blocks the stop signals.

    Outside the main thread Ray leaves the SIGTERM handler alone. Its processes inherit the mask,
    so they survive a signal sent to the whole job and can still deliver the last checkpoint.
    """
    result: Future[None] = Future()
    interrupted = threading.Event()
    start = _Start(lambda: interrupted.is_set() or stopping(), local=True)

    def initialise() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)
        try:
            with without_api_server(), _requiring_local_node(options["address"]):
                if options["address"] == "local":
                    start.run(partial(ray.init, **options))
                else:
                    ray.init(**options)
        except BaseException as e:
            result.set_exception(e)
        else:
            result.set_result(None)
            _stopped.wait()  # Linux kills Ray's processes when the thread that started them ends

    _stopped.clear()
    threading.Thread(target=initialise, name="ray", daemon=True).start()
    try:
        result.result()
    except KeyboardInterrupt:
        interrupted.set()
        wait([result], 1.0)  # for it to kill the processes that it has started
        atexit.register(_exit_if_connecting, result)
        raise


def _exit_if_connecting(result: Future[None]) -> None:
    """Exit as interrupted. `ray.init` cannot be cancelled, and crashes a finalising interpreter."""
    if not result.done():
        clean_up()
        sys.stdout.flush()
        os._exit(128 + signal.SIGINT)


def _require_token() -> None:
    """Keep other users of this machine out, without creating a token file in the home folder."""
    os.environ.setdefault("RAY_AUTH_MODE", "token")
    configured = {"RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"} & os.environ.keys()
    if not configured and not Path("~/.ray/auth_token").expanduser().exists():
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
    if reload := getattr(getattr(ray, "_config", None), "initialize", None):
        reload("")  # Ray read RAY_AUTH_MODE when it was imported


def _replace(owner: object, name: str, value: object) -> None:
    if hasattr(owner, name):
        setattr(owner, name, value)
    else:
        log.warning("Ray %s has no %s, so its output may be noisier.", ray.__version__, name)


class _DriverSearchPath(JobConfig):
    """Keep Ray from putting the current folder before installed packages in its workers."""

    def _runtime_env_has_working_dir(self) -> bool:
        return True
