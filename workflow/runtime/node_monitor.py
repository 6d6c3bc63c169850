"""Watch the processes and the disks of the Ray node on this host.

Ray reports their failures late, as failures of actors, or by terminating the driver.
"""

from __future__ import annotations

import itertools
import logging
import os
import re
import resource
import shutil
import socket
import threading
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path

import psutil

from workflow.errors import BillowError, ClusterLost, MachineLimit
from workflow.runtime.ray_folders import has_spilled, spill_problem, warn_of_memory
from workflow.runtime.ray_private.fork_server import SERVER_MODULE
from workflow.runtime.ray_private.worker_logs import WorkerLogs
from workflow.runtime.store_reserve import StoreReserve
from workflow.system.limits import files_advice
from workflow.system.processes import stat_path, state_code

log = logging.getLogger(__name__)

EVERY_S = 0.25
THOROUGH_EVERY = 8  # rounds; the others leave out what is slow to read and not urgent
SUSPENDED_CHECKS = 3  # thorough ones, after which a process of the run's own Ray is continued
AMPLE_FILES = 4096  # unused ones, which a process does not open between two thorough rounds
SPARE_FILES = 16  # that a last checkpoint needs
FULL_BYTES = 2**20  # free space below which a file system explains a crash
NODE_MODULE = "workflow.runtime.ray_node"
RAYLET, HEAD = "raylet", "head (gcs_server)"
AGENTS = {  # the command before and after the process has renamed itself
    "dashboard agent": re.compile(r"dashboard/agent\.py|DashboardAgent"),
    "runtime environment agent": re.compile(r"runtime_env/agent/main\.py|RuntimeEnvAgent"),
}


class NodeMonitor:
    """Checks a Ray node in a background thread. It finds nothing if the raylet is not visible.

    Args:
        raylet_socket: The path that identifies the node's raylet.
        own: This process started the node.

    Attributes:
        problem: The first failure that was found.
    """

    def __init__(self, raylet_socket: str, *, own: bool) -> None:
        self.problem: BillowError | None = None
        self._own, self._over = own, threading.Event()
        self._suspended: Counter[str] = Counter()
        self._processes: dict[str, psutil.Process] = {}
        self._options: dict[str, str] = {}  # of the raylet
        self._statm: dict[str, int] = {}  # the open file of each process
        self._has_ample_files = False
        self._reserve: StoreReserve | None = None
        self._workers: WorkerLogs | None = None
        self._failed_starts: deque[str] = deque(maxlen=1)
        self._raylet_dead = self._in_job = False
        with suppress(psutil.Error, OSError):
            self._find(raylet_socket)
        self._thread = threading.Thread(target=self._watch, name="node", daemon=True)
        self._thread.start()

    def raylet_dead(self) -> bool:
        """Return whether the raylet has ended. This takes microseconds."""
        if not self._raylet_dead:
            self._raylet_dead = self._has_ended(RAYLET)
            if self._raylet_dead:
                self.note(self._death(RAYLET))
        return self._raylet_dead

    def head_dead(self) -> bool:
        """Return whether a head that Billow started on this host has ended."""
        return self._has_ended(HEAD)

    def check(self, *, thorough: bool = True) -> None:
        """Look for a problem now."""
        if self._statm and self.problem is None:
            with suppress(psutil.Error, OSError):  # the next check names a process that just ended
                self.note(self._dead_process() or self._exhausted(thorough=thorough))

    def take_failed_start(self) -> str:
        """Return the report of a worker that has died while starting, once, or ""."""
        try:
            return self._failed_starts.pop()
        except IndexError:
            return ""

    def note(self, problem: BillowError | None) -> None:
        """Record a failure, unless an earlier one explains it."""
        self.problem = self.problem or problem

    def close(self) -> None:
        """Stop checking."""
        self._over.set()
        self._thread.join()
        while self._statm:
            os.close(self._statm.popitem()[1])

    def _add(self, name: str, process: psutil.Process) -> None:
        statm = os.open(stat_path(process.pid).with_name("statm"), os.O_RDONLY)
        if name in self._statm:  # the raylet's child only stands in for a fork
            os.close(self._statm[name])
        self._statm[name] = statm
        self._processes[name] = process

    def _has_ended(self, name: str) -> bool:
        statm = self._statm.get(name)
        try:
            # A process that has exited has no memory. `stat` would add up all its threads.
            return statm is not None and os.pread(statm, 2, 0) == b"0 "
        except ProcessLookupError:
            return True

    def _find(self, raylet_socket: str) -> None:
        raylets = (p for p in psutil.process_iter(["name"]) if p.info["name"] == RAYLET)
        option = f"--raylet_socket_name={raylet_socket}"
        raylet = next((p for p in raylets if option in _command(p)), None)
        if raylet is None:
            return
        self._options = dict(word.partition("=")[::2] for word in raylet.cmdline())
        self._reserve = StoreReserve(raylet.pid)
        self._add(RAYLET, raylet)
        for child in [*raylet.children(), *(_forks() if self._own else ())]:
            command = " ".join(_command(child))
            for name, pattern in AGENTS.items():
                if pattern.search(command):
                    self._add(name, child)
        parent, session = raylet.parent(), f"--session-name={self._options.get('--session-name')}"
        self._in_job = parent is not None and NODE_MODULE in _command(parent)
        if self._own or not self._in_job:  # a job's node reports them itself
            self._workers = WorkerLogs(Path(self._options.get("--log_dir", "")))
        # Another head may be configured to recover, so its loss is left to `HeadMonitor`.
        if parent is not None and (self._own or self._in_job):
            for child in parent.children():
                if child.name() == "gcs_server" and session in _command(child):
                    self._add(HEAD, child)

    def _watch(self) -> None:
        spill, warned = Path(self._options.get("--fallback_directory", "")), False
        rounds = itertools.count()
        while self._statm and not self._over.wait(EVERY_S):
            thorough = next(rounds) % THOROUGH_EVERY == 0
            self.check(thorough=thorough)
            self._check_starts()
            if not (self._own and thorough):
                continue
            if not (warned or self.problem) and has_spilled(spill):
                warned = True
                warn_of_memory(spill)
            self._continue_suspended()

    def _check_starts(self) -> None:
        with suppress(OSError):  # the logs of another user's cluster
            if self._workers is not None and (report := self._workers.failed_start()):
                self._failed_starts.append(report)

    def _continue_suspended(self) -> None:
        """Continue a process that stays suspended while this one runs, as Ray would hang."""
        for name, process in self._processes.items():
            suspended = state_code(process.pid) == "T"
            self._suspended[name] = self._suspended[name] + 1 if suspended else 0
            if self._suspended[name] == SUSPENDED_CHECKS:
                log.warning("Ray's %s was suspended. Continuing it.", name)
                with suppress(psutil.Error):
                    process.resume()

    def _dead_process(self) -> BillowError | None:
        dead = [name for name in self._processes if self._has_ended(name)]
        if dead and self.raylet_dead():  # the agents die with it
            return self._death(RAYLET)
        return self._death(dead[0]) if dead else None

    def _death(self, name: str) -> BillowError:
        with suppress(OSError):
            if shutil.disk_usage(self._options["--plasma_directory"]).free < FULL_BYTES:
                return self._store_full()
        logs = "" if self._in_job else f", and Ray's logs in {self._options['--log_dir']}"
        return ClusterLost(
            f"Ray's {name} on {socket.gethostname()} has ended, and Ray cannot work without it. "
            f"Check `dmesg` for a lack of memory{logs}. Use `billow run --resume` to continue "
            "from the last checkpoint."
        )

    def _exhausted(self, *, thorough: bool) -> MachineLimit | None:
        if self._reserve is not None and not self._reserve.renew():
            return self._store_full()
        spill = self._options.get("--fallback_directory")
        files = self._out_of_files() if thorough or not self._has_ample_files else ""
        why = files or (spill and spill_problem(Path(spill)))
        return MachineLimit(why) if why else None

    def _out_of_files(self) -> str:
        named = {f"Ray's {name}": process for name, process in self._processes.items()}
        self._has_ample_files = True
        for name, process in {"The driver": psutil.Process(), **named}.items():
            with suppress(psutil.AccessDenied):  # another user's cluster
                limit, _ = process.rlimit(resource.RLIMIT_NOFILE)
                unused = limit - process.num_fds()
                self._has_ample_files &= unused > AMPLE_FILES
                if unused < SPARE_FILES:
                    return f"{name} is running out of open files. {files_advice()}"
        return ""

    def _store_full(self) -> MachineLimit:
        return MachineLimit(
            f"{self._options['--plasma_directory']} on {socket.gethostname()} is full, and Ray's "
            "object store is kept there. Remove other files from it, enlarge it (--shm-size in "
            "Docker), or lower replay.memory_mb."
        )


def _forks() -> list[psutil.Process]:
    """Return the processes that this driver's fork servers run for the raylet."""
    servers = (child for child in psutil.Process().children() if SERVER_MODULE in _command(child))
    return [fork for server in servers for fork in server.children()]


def _command(process: psutil.Process) -> list[str]:
    try:
        return list(process.cmdline())
    except psutil.Error:
        return []
