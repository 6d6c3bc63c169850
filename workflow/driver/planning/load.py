"""Measure how many of this process's cores other programs are using."""

from __future__ import annotations

import os
import time
from contextlib import suppress

import psutil

INTERVAL_S = 0.25  # the kernel counts time in hundredths of a second


def busy_cores() -> int:
    """Return the cores that are in use, but not by this process or its descendants."""
    this = psutil.Process()
    own = [this, *this.children(recursive=True)]
    began = time.monotonic()
    busy_s, own_s = _busy_s(), _times_s(own)
    time.sleep(INTERVAL_S)
    others_s = _busy_s() - busy_s
    others_s -= sum(time_s - own_s.get(pid, time_s) for pid, time_s in _times_s(own).items())
    return max(0, round(others_s / (time.monotonic() - began)))


def _busy_s() -> float:
    """Return the time for which the cores of this process have worked."""
    allowed = os.sched_getaffinity(0)
    cores = (own for i, own in enumerate(psutil.cpu_times(percpu=True)) if i in allowed)
    return sum(core.user + core.nice + core.system for core in cores)


def _times_s(processes: list[psutil.Process]) -> dict[int, float]:
    """Return the CPU time of those processes that still exist, by their IDs."""
    found = {}
    for process in processes:
        with suppress(psutil.Error):
            times = process.cpu_times()
            found[process.pid] = times.user + times.system
    return found
