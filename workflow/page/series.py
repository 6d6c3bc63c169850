"""A series of numbers of any length, which gives away as many as a screen has room for."""

from __future__ import annotations

import itertools
import math
from array import array
from collections.abc import Mapping
from math import isfinite
from typing import Any

import numpy as np

from workflow.types import Array

Points = tuple[list[float], list[float]]

KEPT = 2**22  # points, 64 MiB


class DownsampledSeries:
    """y over x; x never goes back. Numbers that are not finite are counted, not kept.

    Past `kept` points, a power of two, the lowest and the highest of every four stay: memory stays
    bounded, and no spike is lost.
    """

    def __init__(self, kept: int = KEPT) -> None:
        self._kept = kept
        self._x, self._y = array("d"), array("d")  # which grow faster than NumPy's
        self.newest = -math.inf
        self.not_finite = 0

    def __len__(self) -> int:
        return len(self._x)

    def add(self, x: float, y: float) -> None:
        """Append one point; one that comes late stands where the last one does."""
        if not isfinite(y):
            self.not_finite += 1
            return
        if len(self._x) == self._kept:
            self._fold()
        if x > self.newest:
            self.newest = x
        self._x.append(self.newest)
        self._y.append(y)

    def state(self) -> dict[str, Any]:
        """All that it is, with NumPy arrays."""
        return {**vars(self), "_x": np.array(self._x), "_y": np.array(self._y)}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Go on from a state."""
        arrays = {name: array("d", state[name].tobytes()) for name in ("_x", "_y")}
        vars(self).update({**state, **arrays})

    def _fold(self) -> None:
        x, y = np.array(self._x), np.array(self._y)
        fours = y.reshape(-1, 4)
        ends = np.stack([fours.argmin(axis=1), 3 - fours[:, ::-1].argmax(axis=1)], axis=1)
        kept = (np.sort(ends, axis=1) + 4 * np.arange(len(fours))[:, None]).ravel()
        self._x, self._y = (array("d", values[kept].tobytes()) for values in (x, y))

    def thinned(
        self, low: float = -math.inf, high: float = math.inf, *, width: int, mean: int = 1
    ) -> Points:
        """The points from x = `low` to `high`, and a neighbour on each side, for `width` pixels.

        Where a pixel has more than two points, its lowest and its highest stand for them, so that
        no spike is lost. With `mean` each point is the mean of the last so many.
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
    """Means of the last `count` values (fewer at the beginning) at places start to stop."""
    if count <= 1 or stop <= start:
        return y[start:stop]
    first = max(0, start - count + 1)
    sums = np.concatenate([[0.0], np.cumsum(y[first:stop])])
    ends = np.arange(start, stop) - first + 1
    begins = np.maximum(ends - count, 0)
    return np.asarray((sums[ends] - sums[begins]) / (ends - begins))


def _extremes(y: Array, cuts: Array) -> list[int]:
    """Places of the lowest and the highest y between every two cuts, in order."""
    places: list[int] = []
    for a, b in itertools.pairwise([0, *cuts.tolist(), len(y)]):
        if b > a:
            part = y[a:b]
            places += sorted({a + int(part.argmin()), a + int(part.argmax())})
    return places
