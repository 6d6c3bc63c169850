"""Journal the resident memory of a run's processes on the driver's machine."""

from __future__ import annotations

import os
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
        self._parents: dict[int, int] = {}  # of the machine's processes at the last sample

    def turn(self) -> None:
        """Write an event if one is due."""
        now = time.monotonic()
        if now < self._due:
            return
        self._due = now + min(max(MIN_INTERVAL_S, (now - self._began) / 100), MAX_INTERVAL_S)
        children = dict.fromkeys(self._descendants(), "other")
        sizes: Counter[str] = Counter()
        for pid, kind in {os.getpid(): "driver", **children, **self._actors()}.items():
            with suppress(psutil.Error):  # it has just exited
                sizes[kind] += psutil.Process(pid).memory_info().rss
        self._journal.write(EVENT, value=sizes.total(), terms=dict(sizes))

    def _descendants(self) -> set[int]:
        """Return those of this process. Unlike `Process.children`, it reads only new processes."""
        known = self._parents
        self._parents = {}
        for pid in psutil.pids():
            with suppress(psutil.Error):
                self._parents[pid] = known[pid] if pid in known else psutil.Process(pid).ppid()
        found: set[int] = set()
        level = {os.getpid()}
        while level:
            level = {pid for pid, parent in self._parents.items() if parent in level} - found
            found |= level
        return found
