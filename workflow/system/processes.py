"""Identify local processes despite reused ids, and check whether they are alive or suspended."""

from __future__ import annotations

import os
import secrets
import site
import socket
import sys
import sysconfig
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil


def _interpreter() -> str:
    """Return this Python's program. In a solver that embeds it, `sys.executable` is the solver."""
    installed = Path(sys.exec_prefix, "bin", f"python{sysconfig.get_python_version()}")
    is_python = Path(sys.executable or "").name.startswith("python")
    return sys.executable if is_python or not installed.exists() else str(installed)


STDOUT, STDERR = 1, 2
PYTHON = (_interpreter(), "-P")  # -P keeps the working directory off sys.path
EXITING = 0x4  # flag of a process that is about to end (PF_EXITING)
LETTERS: dict[str, str] = {
    psutil.STATUS_RUNNING: "R",
    psutil.STATUS_DISK_SLEEP: "D",
    psutil.STATUS_STOPPED: "T",
    psutil.STATUS_TRACING_STOP: "t",
    psutil.STATUS_ZOMBIE: "Z",
    psutil.STATUS_DEAD: "X",
}
USER_PYTHONPATH = "BILLOW_USER_PYTHONPATH"  # its value before Billow replaced it
GONE = (psutil.Error, ValueError, TypeError)  # the last two: a damaged file gave no process id


def search_path_variables() -> dict[str, str]:
    """Return the variables that give a child process this process's module search path."""
    folders = [folder for folder in sys.path if isinstance(folder, str)]  # imports skip the rest
    try:
        working_folder = os.getcwd()
        folders = [folder or working_folder for folder in folders]
    except FileNotFoundError:  # the working folder was deleted
        folders = [folder for folder in folders if os.path.isabs(folder)]
    return {
        "PYTHONPATH": os.pathsep.join(folders),
        USER_PYTHONPATH: os.environ.get(USER_PYTHONPATH, os.environ.get("PYTHONPATH", "")),
    }


def python_environment() -> dict[str, str]:
    """Return the environment for a child process that runs this interpreter."""
    environment = dict(os.environ)
    if sys.flags.ignore_environment:  # the flags -E and -I
        environment = {k: v for k, v in environment.items() if not k.startswith("PYTHON")}
    return environment | search_path_variables()


def reserve_standard_descriptors() -> None:
    """Open /dev/null for each closed standard stream, so that no file or socket gets its number."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


def user_environment() -> dict[str, str]:
    """Return the environment for a program of the user, which may run another Python.

    Its PYTHONPATH lacks this interpreter's libraries, unless the user has put them there.
    """
    environment = dict(os.environ)
    given = environment.pop(USER_PYTHONPATH, None)
    if given is None:
        return environment
    wanted = {Path(folder) for folder in given.split(os.pathsep)}
    libraries = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    kept = [
        folder
        for folder in environment.get("PYTHONPATH", "").split(os.pathsep)
        if Path(folder) in wanted or not any(map(Path(folder).is_relative_to, libraries))
    ]
    return environment | {"PYTHONPATH": os.pathsep.join(kept)}


def new_ray_credentials() -> dict[str, str]:
    """Return the environment variables that all processes of a new Ray cluster must share."""
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}


def process_identity() -> dict[str, Any]:
    """Return JSON values that identify this process across machines."""
    pid = os.getpid()
    return {
        "pid": pid,
        "born": start_time(pid),
        "host": socket.gethostname(),
        "machine": machine_id(),
    }


def machine_id() -> str:
    """Return the host name and the PID namespace."""
    return f"{socket.gethostname()} {os.readlink('/proc/self/ns/pid')}"


def stat_path(pid: int) -> Path:
    """Return the path of a process's stat file."""
    return Path(f"/proc/{pid}/stat")


def state_code(pid: int) -> str:
    """Return a process's state as the letter that `ps` shows, or "" if it is gone."""
    try:
        return LETTERS.get(psutil.Process(int(pid)).status(), "S")
    except GONE:
        return ""


def start_time(pid: int) -> str | None:
    """Return a process's start time in clock ticks since boot, or None if it is gone or exiting.

    Process ids are reused; together with this value they identify a process.
    """
    try:  # not through psutil, which is too slow for a writer that asks this at every output
        stat = stat_path(pid).read_bytes()
    except OSError:
        return None
    facts = stat.rpartition(b")")[2].decode().split()  # the name before them may contain anything
    return None if not facts or facts[0] in "ZX" or int(facts[6]) & EXITING else facts[19]


def started_at_s() -> float:
    """Return the Unix time at which this process started. psutil's is off by up to a second."""
    ticks = int(start_time(os.getpid()) or 0) + 1  # the kernel rounds down
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age_s


def is_alive(pid: int, born: str | None = None) -> bool:
    """Return whether a local process is running and, if `born` is given, started at that time."""
    birth = start_time(pid)
    return birth is not None and born in (None, birth)


def kill_tree(pid: int) -> None:
    """Kill a process with its descendants."""
    with suppress(psutil.Error):
        parent = psutil.Process(pid)
        for process in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.Error):
                process.kill()


def is_suspended(pid: int) -> bool:
    """Return whether a process is stopped or in uninterruptible I/O."""
    return state_code(pid) in ("T", "D")


def run_in_background() -> None:
    """Keep this thread from preempting others when it wakes. Its share of the CPU is unchanged."""
    with suppress(OSError):  # a sandbox may forbid it
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
