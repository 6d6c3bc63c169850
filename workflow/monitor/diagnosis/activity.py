"""What an actor is doing, published in memory that its host's agent can read even if it hangs.

The counters are float64 values in an anonymous memory file: a header, followed by the seconds
spent waiting for each learner.
"""

from __future__ import annotations

import math
import mmap
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import NamedTuple

from workflow.system.memory_files import create_memory_file, find_memory_file

FILE = "billow-activity"
COMPUTING_SINCE, GRADIENTS, COMPUTE_S, LOG_COMPUTE_S, WAITING_SINCE, WAITING_FOR, PEERS = range(7)
STAGE, HEADER, MAX_PEERS = 7, 8, 4096
BYTES = 8 * (HEADER + MAX_PEERS)

_values = memoryview(bytearray(BYTES)).cast("d")


class Activity(NamedTuple):
    """An actor's totals, and the age of the gradient that it is computing."""

    totals: dict[str, float]
    waits_s: dict[str, float]  # by learner, including a wait in progress
    computing_s: float
    stage: int  # of a pipeline; 0 without one


@cache
def publish() -> None:
    """Make this process's counters visible to the agent."""
    global _values
    with suppress(OSError):  # the agent then names the source as missing
        file = create_memory_file(FILE)
        os.ftruncate(file, BYTES)
        _values = memoryview(mmap.mmap(file, BYTES)).cast("d")


@contextmanager
def busy(*, earlier_s: float = 0.0) -> Iterator[None]:
    """Show the body as work on a gradient, of which `earlier_s` were already done."""
    _values[COMPUTING_SINCE] = time.monotonic() - earlier_s
    try:
        yield
    finally:
        _values[COMPUTING_SINCE] = 0.0


@contextmanager
def computing(*, earlier_s: float = 0.0, stage: int = 0) -> Iterator[None]:
    """Like `busy`, and count one gradient of a pipeline stage, or of the whole model."""
    _values[STAGE] = stage
    with busy(earlier_s=earlier_s):
        try:
            yield
        finally:
            took_s = max(1e-6, computing_s())
            _values[COMPUTE_S] += took_s
            _values[LOG_COMPUTE_S] += math.log(took_s)
            _values[GRADIENTS] += 1


def computing_s() -> float:
    """Return how long this process has been computing its current gradient."""
    return _age(_values[COMPUTING_SINCE])


def wait_for(learner: int | None) -> None:
    """End the current wait, and begin one for the learner with this index unless it is None."""
    waited_s, _values[WAITING_SINCE] = _age(_values[WAITING_SINCE]), 0.0
    _values[HEADER + int(_values[WAITING_FOR])] += waited_s
    if learner is not None:
        _values[PEERS] = max(_values[PEERS], learner + 1)
        _values[WAITING_FOR], _values[WAITING_SINCE] = learner, time.monotonic()


def locate(pid: int) -> str | None:
    """Return the path of another process's counters, or None if it publishes none."""
    return find_memory_file(pid, FILE)


def read(file: int) -> Activity:
    """Read the counters from an open file."""
    head = memoryview(os.pread(file, 8 * HEADER, 0)).cast("d")
    waits = [*memoryview(os.pread(file, 8 * int(head[PEERS]), 8 * HEADER)).cast("d")]
    if head[WAITING_FOR] < len(waits):
        waits[int(head[WAITING_FOR])] += _age(head[WAITING_SINCE])
    return Activity(
        {
            "gradients": head[GRADIENTS],
            "compute_s": head[COMPUTE_S],
            "log_compute_s": head[LOG_COMPUTE_S],
        },
        {f"learner-{i}": waited for i, waited in enumerate(waits) if waited},
        _age(head[COMPUTING_SINCE]),
        int(head[STAGE]),
    )


def _age(since: float) -> float:
    return max(0.0, time.monotonic() - since) if since else 0.0
