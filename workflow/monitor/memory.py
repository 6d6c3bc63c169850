"""Journal the resident memory of a run's processes on the driver's machine."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress

import psutil

from workflow.state.journal import Journal

EVENT = "memory/resident_bytes"  # `terms` has the sum for each kind of process
MIN_INTERVAL_S, MAX_INTERVAL_S = 2.0, 60.0


class MemorySampler:
    """Samples less often as the run ages. `actors` returns the kind of each local actor by pid."""

    def __init__(self, journal: Journal, actors: Callable[[], Mapping[int, str]]) -> None:
        self._journal, self._actors = journal, actors
        self._began = self._due = time.monotonic()

    def turn(self) -> None:
        """Write an event if one is due."""
        now = time.monotonic()
        if now < self._due:
            return
        self._due = now + min(max(MIN_INTERVAL_S, (now - self._began) / 100), MAX_INTERVAL_S)
        driver = psutil.Process()
        children = {child.pid: "other" for child in driver.children(recursive=True)}
        sizes: Counter[str] = Counter()
        for pid, kind in {driver.pid: "driver", **children, **self._actors()}.items():
            with suppress(psutil.Error):  # it has just exited
                sizes[kind] += psutil.Process(pid).memory_info().rss
        self._journal.write(EVENT, value=sizes.total(), terms=dict(sizes))
