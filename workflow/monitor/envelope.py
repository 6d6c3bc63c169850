"""A curve of bounded size that keeps its spikes."""

from __future__ import annotations

import math
from array import array

import numpy as np

from workflow.types import Array

BUCKETS = 2048


class Envelope:
    """Keeps the lowest and the highest point of each bucket of equally many consecutive points.

    Up to BUCKETS points are kept exactly. Non-finite points are omitted.
    """

    def __init__(self) -> None:
        self._buckets = array("d")  # x and y of the lowest point, then of the highest
        self._width = 1  # points per bucket
        self._room = 0  # in the last bucket

    def add(self, x: float, y: float) -> None:
        """Append a point."""
        if not math.isfinite(x + y):
            return
        buckets = self._buckets
        if self._room:
            self._room -= 1
            if y < buckets[-3]:
                buckets[-4], buckets[-3] = x, y
            elif y > buckets[-1]:
                buckets[-2], buckets[-1] = x, y
            return
        if len(buckets) == 4 * BUCKETS:
            self._merge_pairs()
        self._buckets.extend((x, y, x, y))
        self._room = self._width - 1

    def points(self) -> tuple[Array, Array]:
        """Return x and y, each of shape (n,), by ascending x."""
        buckets = np.array(self._buckets).reshape(-1, 2, 2)
        distinct = np.ones((len(buckets), 2), bool)
        distinct[:, 1] = buckets[:, 0, 1] != buckets[:, 1, 1]
        x, y = buckets[distinct].T
        order = np.argsort(x, kind="stable")
        return x[order], y[order]

    def _merge_pairs(self) -> None:
        fours = np.array(self._buckets).reshape(-1, 4, 2)
        ends = np.stack([fours[..., 1].argmin(axis=1), fours[..., 1].argmax(axis=1)], axis=1)
        self._buckets = array("d", np.take_along_axis(fours, ends[..., None], axis=1).tobytes())
        self._width *= 2
