"""A bounded-memory series that can be downsampled to screen resolution."""

from __future__ import annotations

import itertools
import math
from array import array
from math import isfinite

import numpy as np

from workflow.types import Array

Points = tuple[list[float], list[float]]

KEPT = 2**22  # points, 64 MiB


class DownsampledSeries:
    """Points with non-decreasing x. Non-finite y values are counted but not stored.

    At `kept` points (a power of two), each group of four is reduced to its minimum and maximum.
    This bounds memory and preserves spikes.
    """

    def __init__(self, kept: int = KEPT) -> None:
        self._kept = kept
        self._x, self._y = array("d"), array("d")  # faster to append to than NumPy arrays
        self.newest = -math.inf
        self.latest: float | None = None  # the last y, even if it is not finite
        self.not_finite = 0

    def __len__(self) -> int:
        return len(self._x)

    def add(self, x: float, y: float) -> None:
        """Append a point, clamping an out-of-order x to the latest one."""
        self.latest = y
        if not isfinite(y):
            self.not_finite += 1
            return
        if len(self._x) == self._kept:
            self._fold()
        if x > self.newest:
            self.newest = x
        self._x.append(self.newest)
        self._y.append(y)

    def _fold(self) -> None:
        x, y = np.array(self._x), np.array(self._y)
        fours = y.reshape(-1, 4)
        ends = np.stack([fours.argmin(axis=1), 3 - fours[:, ::-1].argmax(axis=1)], axis=1)
        kept = (np.sort(ends, axis=1) + 4 * np.arange(len(fours))[:, None]).ravel()
        self._x, self._y = (array("d", values[kept].tobytes()) for values in (x, y))

    def thinned(
        self, low: float = -math.inf, high: float = math.inf, *, width: int, mean: int = 1
    ) -> Points:
        """Return the points from x = `low` to `high`, plus one neighbour on each side.

        Dense data is reduced to the minimum and maximum in each of `width` pixels, which preserves
        spikes. `mean` is the window of a trailing average that is applied first.
        """
        if not self._x:
            return [], []
        x, y = np.frombuffer(self._x), np.frombuffer(self._y)
        start = max(0, int(np.searchsorted(x, low, "left")) - 1)
        stop = min(len(x), int(np.searchsorted(x, high, "right")) + 1)
        y = _means(y, start, stop, mean)
        x = x[start:stop]
        if len(x) > 2 * width:
            edges = np.linspace(max(low, x[0]), min(high, x[-1]), width + 1)
            kept = _extremes(y, np.searchsorted(x, edges[1:-1], "left"))
            x, y = x[kept], y[kept]
        return x.tolist(), y.tolist()


def _means(y: Array, start: int, stop: int, count: int) -> Array:
    """Return trailing means of up to `count` values for the indices `start:stop`."""
    if count <= 1 or stop <= start:
        return y[start:stop]
    first = max(0, start - count + 1)
    sums = np.concatenate([[0.0], np.cumsum(y[first:stop])])
    ends = np.arange(start, stop) - first + 1
    begins = np.maximum(ends - count, 0)
    return np.asarray((sums[ends] - sums[begins]) / (ends - begins))


def _extremes(y: Array, cuts: Array) -> list[int]:
    """Return the sorted indices of the minimum and maximum y between consecutive cuts."""
    places: list[int] = []
    for a, b in itertools.pairwise([0, *cuts.tolist(), len(y)]):
        if b > a:
            part = y[a:b]
            places += sorted({a + int(part.argmin()), a + int(part.argmax())})
    return places
