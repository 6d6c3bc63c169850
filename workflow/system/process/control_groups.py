"""The limits that a container or a batch job sets through control groups of version 1 or 2."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")


def memory_limits() -> list[int]:
    """Return the limits in bytes."""
    found = _numbers("memory.max") + _numbers("memory.limit_in_bytes")
    return [limit for (limit,) in found]


def usable_cores() -> int:
    """Return how many threads can compute at once. More than the quota only wait for each other."""
    quotas = _numbers("cpu.max") + _numbers("cpu.cfs_quota_us", "cpu.cfs_period_us")
    cores = [max(1, quota // period) for quota, period in quotas if quota > 0]
    return min([len(os.sched_getaffinity(0)), *cores])


def _numbers(*names: str) -> list[list[int]]:
    """Return the numbers in some files, for each group of this process and each of its parents."""
    folders = []
    with suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            own = Path(group.lstrip("/"))
            folders += [CGROUPS / controllers / folder for folder in (own, *own.parents)]
    found = []
    for folder in folders:
        with suppress(OSError, ValueError):  # absent, or "max"
            words = [word for name in names for word in (folder / name).read_text().split()]
            found.append([int(word) for word in words])
    return found
