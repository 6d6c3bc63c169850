"""The samples of a reservoir by regime, so that `RegimeBalanced` need not rank all of them.

A regime is an octave of pace together with an octave of spread. Its samples have the same counts,
so only the one with the highest tag can be the next to leave.
"""

from __future__ import annotations

import heapq
import math
from typing import Any

import numpy as np

from workflow.data.types import Array

GOLDEN = (math.sqrt(5) - 1) / 2
UNKNOWN = 0  # the index of the octave of NaN


def tag_of(number: int) -> float:
    """With random tags, the few samples of a short phase would often be neighbours."""
    return (number + 1) * GOLDEN % 1


class _Octaves:
    """Numbers the octaves of one quantity, and counts the samples in each."""

    def __init__(self) -> None:
        self._indices: dict[float, int] = {}
        self.counts: Array = np.zeros(1, np.int64)

    def index(self, logarithm: float) -> int:
        if not math.isfinite(logarithm):
            return UNKNOWN
        index = self._indices.setdefault(math.floor(logarithm), len(self._indices) + 1)
        if index == len(self.counts):
            self.counts = np.append(self.counts, 0)
        return index


class RegimeIndex:
    """Follows a full reservoir, whose `SAMPLE` columns by place it is given."""

    def __init__(self, numbers: Array, paces: Array, spreads: Array) -> None:
        self._paces = _Octaves()
        self._spreads = _Octaves()
        self._regimes: dict[tuple[int, int], int] = {}  # by its two octaves
        self._octaves: Array = np.zeros((2, 0), np.intp)  # by regime
        self._highest: Array = np.zeros(0)  # tag by regime, or -1 if it is empty
        self._heaps: list[list[tuple[float, int]]] = []  # (-tag, place) by regime
        self._held: dict[int, tuple[float, int]] = {}  # (tag, regime) by place
        self._judged: tuple[int, tuple[int, bool]] | None = None  # the latest candidate
        self._stale = 0  # entries of the heaps whose samples have left
        columns = zip(numbers.tolist(), paces.tolist(), spreads.tolist(), strict=True)
        for place, (number, pace, spread) in enumerate(columns):
            self._add(place, tag_of(number), self._regime(pace, spread))

    def most_surplus(self, new: Any) -> tuple[int, bool]:
        """Return the place with the highest product, and whether that of `new` is still higher."""
        number = int(new["number"])
        if self._judged is None or self._judged[0] != number:  # admission and eviction both ask
            self._judged = number, self._judge(number, float(new["pace"]), float(new["spread"]))
        return self._judged[1]

    def _judge(self, number: int, pace: float, spread: float) -> tuple[int, bool]:
        regime = self._regime(pace, spread)
        self._count(regime, 1)
        paces, spreads = self._octaves
        by_spread = self._spreads.counts[spreads]
        has_paces = self._paces.counts[UNKNOWN] <= len(self._held)  # particles have none
        by_pace = self._paces.counts[paces] if has_paces else by_spread
        self._count(regime, -1)
        products = np.where(self._highest < 0, -1, self._highest * by_pace * by_spread)
        most = products.max()
        # Tags can be multiples of each other. A tie must not depend on the order of the regimes.
        place = min(self._heaps[tied][0][1] for tied in np.flatnonzero(products == most))
        own = tag_of(number) * by_pace[regime] * by_spread[regime]
        return place, bool(own > most)

    def replace(self, place: int, new: Any) -> None:
        """Note that a sample has taken a place."""
        _, regime = self._held.pop(place)
        self._count(regime, -1)
        self._stale += 1
        self._judged = None
        self._drop_stale(regime)
        own = self._regime(float(new["pace"]), float(new["spread"]))
        self._add(place, tag_of(int(new["number"])), own)

    @property
    def is_worn(self) -> bool:
        """Whether a new index would be much smaller, as happens under another eviction policy."""
        return self._stale > len(self._held)

    def _regime(self, pace: float, spread: float) -> int:
        octaves = self._paces.index(pace), self._spreads.index(spread)
        if octaves not in self._regimes:
            self._regimes[octaves] = len(self._heaps)
            self._heaps.append([])
            self._octaves = np.column_stack([self._octaves, octaves])
            self._highest = np.append(self._highest, -1.0)
        return self._regimes[octaves]

    def _count(self, regime: int, change: int) -> None:
        self._paces.counts[self._octaves[0, regime]] += change
        self._spreads.counts[self._octaves[1, regime]] += change

    def _add(self, place: int, tag: float, regime: int) -> None:
        self._held[place] = tag, regime
        self._count(regime, 1)
        heapq.heappush(self._heaps[regime], (-tag, place))
        self._highest[regime] = -self._heaps[regime][0][0]

    def _drop_stale(self, regime: int) -> None:
        heap = self._heaps[regime]
        while heap and self._held.get(heap[0][1]) != (-heap[0][0], regime):
            heapq.heappop(heap)
            self._stale -= 1
        self._highest[regime] = -heap[0][0] if heap else -1.0
