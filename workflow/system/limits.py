"""Raise, check and explain the process limits `ulimit -n` and `ulimit -v`."""

from __future__ import annotations

import math
import re
import resource
import socket
from contextlib import suppress

import psutil

from workflow.errors import MachineLimit

MOST_FILES = 65536  # some programs close every possible descriptor before they start another
RAY_FILES, ACTOR_FILES = 96, 5  # that the raylet needs by itself, and for each actor on its node
MARGIN_BYTES = 3 * 2**29  # address space for the stacks and heaps of Ray's threads
NO_FILES = re.compile(r"Too many open files", re.IGNORECASE)
NO_ADDRESSES = re.compile(
    r"MemoryError|bad_alloc|out of memory|allocate|failed to map|start new thread|"
    r"temporarily unavailable|process died|exit code|killed by signal",
    re.IGNORECASE,
)


def raise_soft_limits() -> None:
    """Raise this process's limits on open files and address space as far as it may.

    Neither reserves anything. Ray maps its whole object store into every process, so address space
    says little about the memory in use.
    """
    with suppress(ValueError, OSError):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, MOST_FILES)), hard))
    with suppress(ValueError, OSError):
        _, hard = resource.getrlimit(resource.RLIMIT_AS)
        resource.setrlimit(resource.RLIMIT_AS, (hard, hard))


def largest_store_bytes() -> float:
    """Return the size of the largest object store that `ulimit -v` leaves room for."""
    return (_address_bytes() - _own_bytes()) / 2  # the raylet maps it twice


def check_limits(*, store_bytes: int, actors: int = 0) -> None:
    """Raise the soft limits, and fail with MachineLimit if Ray would still crash under them.

    Args:
        store_bytes: Size of the object store.
        actors: Number of actors on this host.
    """
    raise_soft_limits()
    files = RAY_FILES + ACTOR_FILES * actors
    if files > resource.getrlimit(resource.RLIMIT_NOFILE)[0]:
        raise MachineLimit(f"Ray needs about {files} open files for this run. {files_advice()}")
    if store_bytes > largest_store_bytes():
        needed_gib = (_own_bytes() + 2 * store_bytes) / 2**30
        raise MachineLimit(
            f"Ray needs about {needed_gib:.1f} GiB of address space for this run, which "
            f"includes twice its object store (cluster.object_store_mb). {_address_advice()}"
        )


def with_advice(failure: str) -> str:
    """Add the limit and its remedy to the description of a failure that it may have caused."""
    if "ulimit -" in failure:
        return failure
    if NO_FILES.search(failure):
        return f"{failure}\n{files_advice()}"
    if NO_ADDRESSES.search(failure) and _address_bytes() < math.inf:
        return f"{failure}\n{_address_advice()}"
    return failure


def files_advice() -> str:
    """Name the limit on open files and its remedy."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (
        f"`ulimit -n` allows a process {limit} open files on {socket.gethostname()}. Raise it to "
        f"{max(4096, 2 * limit)} in your shell or job script, or ask the administrator to."
    )


def _address_advice() -> str:
    return (
        f"`ulimit -v` allows a process {_address_bytes() / 2**30:.1f} GiB of address space on "
        f"{socket.gethostname()}. Set it to `unlimited` in your shell or job script, or ask the "
        "administrator to."
    )


def _address_bytes() -> float:
    _, hard = resource.getrlimit(resource.RLIMIT_AS)
    return math.inf if hard == resource.RLIM_INFINITY else hard


def _own_bytes() -> int:
    return int(psutil.Process().memory_info().vms) + MARGIN_BYTES
