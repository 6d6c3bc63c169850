"""Tables of iteration numbers whose size does not grow while the numbers are evenly spaced."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping

import numpy as np


class Progressions(Mapping[int, int]):
    """An insert-only mapping of integers, stored as arithmetic progressions; also usable as a set.

    Keys that arrive out of ascending order take one entry each.
    """

    def __init__(self, keys: Iterable[int] = ()) -> None:
        self._runs: list[tuple[range, int, int]] = []  # keys, first value, step of the values
        self._others: dict[int, int] = {}
        ordered = np.unique(np.fromiter(keys, np.int64))
        self._count, start = len(ordered), 0
        turns = np.flatnonzero(np.diff(ordered, 2)) + 1  # keys after which the spacing changes
        for end in [*turns.tolist(), len(ordered) - 1]:
            if end > start or end == start == len(ordered) - 1:
                first, last = int(ordered[start]), int(ordered[end])
                gap = (last - first) // (end - start) if end > start else 1
                self._runs.append((range(first, last + 1, gap), 0, 0))
                start = end + 1

    def add(self, key: int, value: int = 0) -> None:
        """Insert a key, unless it is present."""
        if key in self:
            return
        key = int(key)
        self._count += 1
        if self._runs:
            keys, first, step = self._runs[-1]
            gap = key - keys[-1]
            if gap < 0:
                self._others[key] = value
                return
            if len(keys) == 1 or (gap == keys.step and value == first + step * len(keys)):
                step = (value - first) // len(keys)
                self._runs[-1] = range(keys.start, key + 1, gap), first, step
                return
        self._runs.append((range(key, key + 1), value, 0))

    def __getitem__(self, key: int) -> int:
        key = int(key)  # a range searches linearly for NumPy integers
        if place := bisect_right(self._runs, key, key=lambda run: run[0].start):
            keys, first, step = self._runs[place - 1]
            if key in keys:
                return first + step * keys.index(key)
        return self._others[key]

    def __iter__(self) -> Iterator[int]:
        for keys, _, _ in self._runs:
            yield from keys
        yield from self._others

    def __len__(self) -> int:
        return self._count
