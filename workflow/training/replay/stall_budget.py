"""Limit the share of time for which training holds a simulation up.

An external writer does not report how long it waits. It can wait for training only while the queue
of transformed iterations is full, so that time is charged instead, to a token bucket:

    time with a full queue <= share * time since the first iteration

The stream's own queue hides some of that time, so the simulation usually waits less. The budget is
spent in bursts. Between them the queue stays empty, and absorbs the jitter of the transforms.
"""

from __future__ import annotations

import time
from collections.abc import Callable

WINDOW_S = 60.0  # budget that was not used for this long expires
BURST_S = 1.0  # budget that is saved before any is spent
RESERVE_S = 0.25  # covers the time until the driver asks again


class StallBudget:
    """Decides whether iterations may keep waiting for the learners.

    Args:
        share: Fraction of the time for which the queue may be full.
        queue: Iterations that the queue holds, including one that is being read.
        clock: Returns monotonic time in seconds.
    """

    def __init__(
        self, share: float, *, queue: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.queue = queue
        self._share = share
        self._clock = clock
        self._left_s = 0.0
        self._full = False  # whether the queue has been full since the last call
        self._spending = False
        self._asked_at: float | None = None

    def holds(self, waiting: int, *, wanted: bool) -> bool:
        """Return whether `waiting` iterations stay queued until the next call, if `wanted`."""
        now = self._clock()
        if self._asked_at is not None:
            earned_s = (self._share - self._full) * (now - self._asked_at)
            self._left_s = min(self._left_s + earned_s, max(BURST_S, self._share * WINDOW_S))
        elif not waiting:
            return False
        self._spending = self._left_s >= (RESERVE_S if self._spending else BURST_S)
        held = wanted and self._spending
        self._asked_at = now
        self._full = held and waiting >= max(1, self.queue - 1)
        return held
