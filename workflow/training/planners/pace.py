"""Notice a learner for which the others keep waiting."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from workflow.runtime.executor import ActorHandle

BLOCKS = 10  # in a row
FACTOR = 1.5
MARGIN_S = 0.02  # per block; smaller differences are noise


class Work(NamedTuple):
    """What a learner did in a block, and how long that took apart from waiting for peers."""

    gradients: int
    aggregates: bool
    seconds: float


class PaceWatch:
    """Compares each learner with the median of those that had at least as much to do."""

    def __init__(self) -> None:
        self._slow_blocks: Counter[ActorHandle] = Counter()

    def take(self, work: Mapping[ActorHandle, Work]) -> dict[ActorHandle, float]:
        """Take a block. Return the learners that have just proved slow, and by which factor."""
        usual_s = {}
        for gradients, aggregates in {(w.gradients, w.aggregates) for w in work.values()}:
            usual_s[gradients, aggregates] = statistics.median_low(
                other.seconds
                for other in work.values()
                if other.gradients >= gradients and other.aggregates >= aggregates
            )
        before = self._slow_blocks
        self._slow_blocks = Counter()
        found = {}
        for node, own in work.items():
            others_s = usual_s[own.gradients, own.aggregates]
            if own.seconds > FACTOR * others_s + MARGIN_S:
                self._slow_blocks[node] = before[node] + 1
                if self._slow_blocks[node] == BLOCKS:
                    found[node] = own.seconds / max(others_s, 1e-9)
        return found
