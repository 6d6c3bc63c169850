"""Tell a fault that stays with one learner's hardware from faults that hit all learners alike."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Callable, Collection

WINDOW_S = 3600.0
LOSS = 1  # points for a death or a timeout
PROVEN = 2  # for a fault that other learners did not have
LIMIT = 4


class FaultRecord:
    """Counts each learner's faults of the last hour, across its replacements."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._faults: dict[str, list[tuple[float, int]]] = defaultdict(list)  # time, points

    def add(self, name: str, points: int) -> None:
        self._faults[name].append((self._clock(), points))

    def forget(self, name: str) -> None:
        self._faults.pop(name, None)

    def stands_out(self, name: str, learners: Collection[str]) -> bool:
        """Return whether a learner has at least LIMIT * (1 + the others' median) points."""
        others = [self._points(other) for other in learners if other != name]
        return self._points(name) >= LIMIT * (1 + statistics.median_low(others or [0]))

    def _points(self, name: str) -> int:
        recent = [fault for fault in self._faults[name] if self._clock() - fault[0] < WINDOW_S]
        self._faults[name] = recent
        return sum(points for _, points in recent)
