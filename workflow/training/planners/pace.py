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
        usual_s = {
            load: statistics.median_low(
                one.seconds
                for one in work.values()
                if one.gradients >= load[0] and one.aggregates >= load[1]
            )
            for load in {(one.gradients, one.aggregates) for one in work.values()}
        }
        before, self._slow_blocks = self._slow_blocks, Counter()
        found = {}
        for node, one in work.items():
            others_s = usual_s[one.gradients, one.aggregates]
            if one.seconds > FACTOR * others_s + MARGIN_S:
                self._slow_blocks[node] = before[node] + 1
                if self._slow_blocks[node] == BLOCKS:
                    found[node] = one.seconds / max(others_s, 1e-9)
        return found
