"""Start and stop Ray without outside requests and without giving up the process's signals.

Every use of Ray's private interfaces is in this module, is guarded, and has a test.
"""

from __future__ import annotations

import atexit
import logging
import os
import secrets
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import ray
import ray._private.node
import ray._private.ray_constants
import ray._private.worker
from ray.job_config import JobConfig

from workflow.errors import ConfigError
from workflow.streams.tuning import reader_environment
from workflow.utils.processes import python_environment
from workflow.utils.signals import STOPS

log = logging.getLogger(__name__)

_lock = threading.Lock()
_users = 0  # runs in this process that share the Ray which `acquire` started
_stopped = threading.Event()


def start_ray(address: str | None, object_store_mb: int) -> None:
    """Connect to the cluster at `address`, or start Ray on this machine.

    Raises:
        ConfigError: Ray cannot be reached or started.
    """
    os.environ.update(reader_environment(os.environ))  # Ray's processes inherit the environment
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    os.environ["RAY_IGNORE_UNHANDLED_ERRORS"] = "1"  # of calls whose result is no longer needed
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    options: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}
    if address is None:
        _require_token()
        os.environ |= python_environment()
        options |= {
            "job_config": _DriverSearchPath(),
            "_node_ip_address": "127.0.0.1",
            "include_dashboard": False,
            "object_store_memory": object_store_mb * 2**20,
            "num_cpus": os.cpu_count() or 1,
        }
    # Ray prints a page for each dead actor, where the journal has a line, and a C++ stack for
    # SIGTERM, which is an ordinary way to stop a run.
    _replace(ray._private.worker, "print_to_stdstream", lambda data, **_: log.debug("%s", data))
    _replace(ray._private.ray_constants, "RAY_DISABLE_FAILURE_SIGNAL_HANDLER", True)
    try:
        _init_in_thread(address=address or "local", **options)
    except ConfigError:
        raise
    except (ConnectionError, ValueError, RuntimeError) as e:
        raise ConfigError(
            f"cluster.address: cannot reach Ray at {address or 'this machine'}: {e}. "
            "Leave the address out to start Ray here."
        ) from e
    # The head's processes block SIGTERM, so Ray would wait a second for each at shutdown.
    node = getattr(ray._private.worker, "_global_node", None)
    for started in getattr(node, "all_processes", {}).values():
        for info in started:
            info.process.terminate = partial(_kill_tree, info.process.pid)


def _kill_tree(pid: int) -> None:
    """Kill a process with its descendants; the raylet's agents would linger for a minute."""
    with suppress(psutil.Error):
        parent = psutil.Process(pid)
        for process in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.Error):
                process.kill()


def acquire(address: str | None, object_store_mb: int) -> bool:
    """Make Ray available to a run, and return whether the run must call `release`.

    A Ray that the caller initialised is used as it is and never shut down.
    """
    global _users
    with _lock:
        if not _users:
            if ray.is_initialized():
                return False
            start_ray(address, object_store_mb)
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


@contextmanager
def without_api_server() -> Iterator[None]:
    """Start Ray heads without their API server process while the body runs.

    With the dashboard off, that process only collects usage statistics. Even when those are
    disabled it queries cloud metadata addresses and may post a report, and no option prevents it.

    Raises:
        ConfigError: This version of Ray starts the process in another way.
    """
    node = ray._private.node.Node
    original = getattr(node, "start_api_server", None)
    if original is None:
        raise ConfigError(
            f"Billow cannot keep Ray {ray.__version__} from querying cloud metadata addresses. "
            "Install ray<2.62, or run with --inline."
        )
    _replace(node, "start_api_server", lambda *_, **__: None)
    try:
        yield
    finally:
        _replace(node, "start_api_server", original)


def _init_in_thread(**options: Any) -> None:
    """Call `ray.init` in a thread that blocks the stop signals.

    Outside the main thread Ray leaves the SIGTERM handler alone. Its processes inherit the mask,
    so they survive a signal sent to the whole job and can still deliver the last checkpoint.
    """
    result: Future[None] = Future()

    def initialise() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)
        try:
            with without_api_server():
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
        atexit.register(_exit_if_connecting, result)
        raise


def _exit_if_connecting(result: Future[None]) -> None:
    """Exit as interrupted. `ray.init` cannot be cancelled, and crashes a finalising interpreter."""
    if not result.done():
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
