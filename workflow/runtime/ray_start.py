"""Start and stop Ray without outside requests and without giving up the process's signals.

On a tested version of Ray the start is tuned; see `ray_private`. Any other version starts its
processes in its ordinary way.
"""

from __future__ import annotations

import atexit
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path

import ray
import ray.exceptions

from workflow.errors import BillowError, ClusterLost, ConfigError, MachineLimit
from workflow.runtime import ray_folders
from workflow.runtime.node_monitor import NodeMonitor
from workflow.runtime.ray_private import guards
from workflow.runtime.ray_private.cluster_node import StartedNode
from workflow.runtime.ray_private.versions import is_tested
from workflow.runtime.ray_variables import LOCAL_RAY, OWN_RAY, QUIET
from workflow.system import gpus, limits
from workflow.system.guest import RAY_VARIABLES, variables_restored
from workflow.system.network import LOOPBACK, address_towards
from workflow.system.process.signals import STOPS, keeping_handler
from workflow.system.processes import search_path_variables

log = logging.getLogger(__name__)

DEBUGGER = "PYTHONBREAKPOINT"
CONNECT_S = 10  # time for a head that is still starting
# A silent node counts as dead after about 30 s, which is below the run's timeouts.
HEALTH_CHECKS = {"period_ms": 2000, "timeout_ms": 6000, "failure_threshold": 4}

_lock = threading.Lock()
_users = 0  # runs in this process that share the Ray which `acquire` started
_stopped = threading.Event()
_changes = ExitStack()  # undoes what `start_ray` has done to this process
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
    _changes.callback(guards.reload_variables)
    _changes.enter_context(variables_restored(RAY_VARIABLES))
    os.environ |= QUIET
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    ids, amd = gpus.listed(), gpus.is_amd(os.environ)
    if amd:  # Ray refuses ROCR's variable alone, and finds these GPUs only with an extra package
        os.environ |= gpus.only(ids or ())
    if is_tested():
        from workflow.runtime.ray_private import tuned_start

        _changes.enter_context(tuned_start.quiet_driver())
    init = partial(ray.init, log_to_driver=False, logging_level=logging.ERROR)
    if address is not None:
        _check_reachable(address)
        guards.reload_variables()
        _init_in_thread(lambda _: _join(address, init))
        return
    os.environ.update(OWN_RAY | LOCAL_RAY | os.environ)
    guards.require_token()
    guards.reload_variables()
    init = partial(
        init,
        address="local",
        job_config=guards.DriverSearchPath(),
        _node_ip_address=LOOPBACK,
        _temp_dir=str(ray_folders.local_folder()),
        object_spilling_directory=_spill_directory(),
        include_dashboard=False,
        object_store_memory=object_store_mb * 2**20,
        num_cpus=len(os.sched_getaffinity(0)),
        num_gpus=len(ids) if ids is not None and amd else None,
    )

    def start(interrupted: Callable[[], bool]) -> None:
        _start(init, LOOPBACK, lambda: interrupted() or stopping(), local=True)

    with guards.variables(search_path_variables()):
        _init_in_thread(start)


def _start[T](
    start: Callable[[], T], address: str, stopping: Callable[[], bool], *, local: bool
) -> T:
    """Return the result of a function that starts a node at this IP address."""
    with guards.without_outside_requests(address):
        if is_tested():
            from workflow.runtime.ray_private.tuned_start import TunedStart

            return TunedStart(stopping, local=local).run(start)
        try:
            return start()
        except Exception as e:  # Ray raises many kinds
            why = (
                f"Ray {ray.__version__} did not start on {socket.gethostname()}: "
                f"{str(e).rstrip('.')}. Check cluster.object_store_mb and RAY_TMPDIR, and the "
                "installation with `billow doctor`."
            )
            raise ClusterLost(limits.with_advice(why)) from e


def _join(address: str, init: Callable[..., object]) -> None:
    """Connect this process to a cluster."""
    own_address = address_towards(address.rpartition(":")[0]) or LOOPBACK
    with ExitStack() as changes:
        changes.enter_context(guards.without_route_lookup(own_address))
        if is_tested():
            from workflow.runtime.ray_private import tuned_start

            changes.enter_context(tuned_start.requiring_local_node(address))
        try:
            init(address=address)
        except BillowError:
            raise
        except (ConnectionError, ValueError, RuntimeError, ray.exceptions.RayError) as e:
            raise ConfigError(
                f"cluster.address: cannot reach Ray at {address}: {e}. Run this command on a node "
                "of that cluster, or leave the address out to start Ray here."
            ) from e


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
        folder: For sockets and logs; see `ray_folders.new_node_folder`.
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
    start = partial(
        StartedNode,
        head=head is None,
        gcs_address=head,
        node_ip_address=address,
        num_cpus=min(cpus, int(os.environ.get("SLURM_CPUS_ON_NODE", cpus))),
        num_gpus=len(gpus.listed() or ()),
        object_store_memory=object_store_mb * 2**20,
        temp_dir=folder,
        object_spilling_directory=_spill_directory(),
        labels=labels,
        include_dashboard=False,
        include_log_monitor=False,
        no_monitor=True,
        dashboard_agent_listen_port=0,
    )
    node = _start(start, address, stopping, local=False)
    monitor = NodeMonitor(node.raylet_socket, own=True)
    reported = False

    def alive() -> bool:
        nonlocal reported
        dead = monitor.raylet_dead()
        if failed_start := monitor.take_failed_start():
            node.report_failed_start(failed_start)
        if monitor.problem is not None and not reported:
            reported, text = True, str(monitor.problem)
            if isinstance(monitor.problem, MachineLimit):  # the driver ends the run
                node.report_limit(text)
            else:
                on_loss(text)
        return not dead and node.raylet_runs()

    return node.head_address, alive


def raylet_socket() -> str:
    """Return the socket of the node that this process is connected to, or "" if there is none."""
    here = ray.get_runtime_context().get_node_id()
    nodes = ray.nodes()  # type: ignore[no-untyped-call]
    return next((node["RayletSocketName"] for node in nodes if node["NodeID"] == here), "")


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
            try:
                start_ray(address, object_store_mb, stopping=stopping)
            except BaseException:
                _changes.close()
                raise
        _users += 1
        return True


def release() -> None:
    """Shut Ray down once the last run that acquired it has finished."""
    global _users
    with _lock:
        _users -= 1
        if not _users:
            with _keeping_sigterm():
                ray.shutdown()
            _stopped.set()
            clean_up()
            _changes.close()


def _init_in_thread(init: Callable[[Callable[[], bool]], object]) -> None:
    """Call `init(interrupted)`, which initialises Ray, in a thread that blocks the stop signals.

    Outside the main thread Ray leaves the SIGTERM handler alone. Its processes inherit the mask,
    so they survive a signal sent to the whole job and can still deliver the last checkpoint.
    """
    result: Future[None] = Future()
    interrupted = threading.Event()

    def initialise() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)
        try:
            with _keeping_debugger():
                init(interrupted.is_set)
        except BaseException as e:
            result.set_exception(e)
        else:
            result.set_result(None)
            _stopped.wait()  # Linux kills Ray's processes when the thread that started them ends

    _stopped.clear()
    try:
        with _keeping_sigterm():
            threading.Thread(target=initialise, name="ray", daemon=True).start()
            result.result()
    except KeyboardInterrupt:
        interrupted.set()
        wait([result], 1.0)  # for it to kill the processes that it has started
        atexit.register(_exit_if_connecting, result)
        raise


@contextmanager
def _keeping_debugger() -> Iterator[None]:
    """Ray takes over `breakpoint()` in the driver, where it then fails in a later inline run."""
    before = os.environ.get(DEBUGGER)
    try:
        yield
    finally:
        os.environ.pop(DEBUGGER, None)
        if before is not None:
            os.environ[DEBUGGER] = before


def _keeping_sigterm() -> AbstractContextManager[None]:
    """An ordinary Ray treats SIGTERM as a crash from its start, and resets it at its shutdown."""
    return nullcontext() if is_tested() else keeping_handler(signal.SIGTERM)


def _exit_if_connecting(result: Future[None]) -> None:
    """Exit as interrupted. `ray.init` cannot be cancelled, and crashes a finalising interpreter."""
    if not result.done():
        clean_up()
        sys.stdout.flush()
        os._exit(128 + signal.SIGINT)
