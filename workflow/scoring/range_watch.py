"""Whether rollouts stay in the range of the data, and keep its sign."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.types import Array

OUTWARD = np.array([[-1.0], [1.0]])  # the direction in which the lowest and highest values leave
PARTS = 4  # of a trajectory; the last three show its trend
TREND_MARGIN = 2.0
WIDEST = 1000.0  # a range that has grown this much says nothing
NEGATIVE = 1e-3  # of the largest value


class RangeWatch:
    """Compares the extremes of predictions with those of the data, which may arrive later.

    A prediction is outside if it passes the data's range by more than its width w. Where the data
    still grows at the rate r at its end, the limit after n steps is w (1 + 2 (exp(r n) - 1)). A
    channel that is constant in the data has no range.

    Args:
        known: The lowest and highest values of further data, (2, channels).
    """

    def __init__(self, known: Array | None = None) -> None:
        self._data = known
        self._by_position = defaultdict[Hashable, dict[int, Array]](dict)  # of each trajectory
        self._predicted: dict[int, Array] = {}  # by step, over all rollouts
        self._rates: Array | None = None

    def add_data(self, field: Array, trajectory: Hashable = None, position: int = 0) -> None:
        """Take a true field (channels, *grid). A `trajectory` lets it count towards the trend."""
        extremes = _extremes(field)
        self._data = _spanning(extremes, self._data)
        if trajectory is not None:
            self._by_position[trajectory][position] = extremes
            self._rates = None

    def add_prediction(self, step: int, fields: Array, starts: Array) -> None:
        """Take a step (rollouts, channels, *grid). Cells count if they were valid at the start."""
        counted = fields
        if scratch.count(np.isnan, starts) or scratch.count(np.isnan, fields):
            counted = scratch.elementwise(_counted, fields, starts)
        extremes = _extremes(counted.swapaxes(0, 1))
        self._predicted[step] = _spanning(extremes, self._predicted.get(step))

    @property
    def steps(self) -> int:
        """The most steps that a rollout has taken."""
        return len(self._predicted)

    def widening(self, step: int) -> float:
        """Return the largest factor by which the data's trend widens the limit of a step."""
        return float(self._margins(step).max())

    def is_outside(self, step: int) -> bool:
        """Judge the predictions of one step by the data so far."""
        assert self._data is not None
        low, high = self._data
        width = np.where(high > low, high - low, np.inf)
        excess = OUTWARD * (self._predicted[step] - self._data)
        is_beyond = excess > width * self._margins(step)
        return bool(is_beyond.any() or np.isinf(self._predicted[step]).any())

    def first_outside(self) -> int | None:
        return next(filter(self.is_outside, sorted(self._predicted)), None)

    def first_negative(self, steps: int) -> tuple[int, int, float] | None:
        """Find a channel that is negative within some steps, although the data never tends to be.

        Returns:
            The first such step, the channel, and its lowest value over the data's highest.
        """
        assert self._data is not None
        low, high = self._data
        is_positive = (low >= 0) & (high > 0) & (self._trend()[0] == 0)
        lowest = np.array([self._predicted[step][0] for step in range(1, steps + 1)])
        shares = np.where(is_positive, lowest.reshape(steps, len(high)) / high, 0)
        for step, channel in np.argwhere(shares < -NEGATIVE)[:1].tolist():
            return step + 1, channel, float(shares[:, channel].min())
        return None

    def _margins(self, step: int) -> Array:
        rates = self._trend()
        growth = np.expm1(np.where(rates > 0, rates.sum(axis=0), 0) * step)
        return np.asarray(1 + TREND_MARGIN * growth)

    def _trend(self) -> Array:
        """Return the highest rate per step at which each end of the range moves outward."""
        assert self._data is not None
        if self._rates is None:
            rates = [_final_rates(own) for own in self._by_position.values() if len(own) >= PARTS]
            fitting = [one for one in rates if one.shape == self._data.shape]
            self._rates = np.fmax.reduce([np.zeros(self._data.shape), *fitting])
        return self._rates


def _final_rates(by_position: dict[int, Array]) -> Array:
    """Return the smaller of a trajectory's last two rates, so that a single swing has none."""
    positions = np.array_split(sorted(by_position), PARTS)[1:]
    parts = [np.array([OUTWARD * by_position[one] for one in part]) for part in positions]
    outermost = np.array([part.max(axis=0) for part in parts])  # (parts, 2, channels)
    widths = outermost.sum(axis=1, keepdims=True)
    moves = np.maximum(np.diff(outermost, axis=0), 0)
    steps = np.diff([part.mean() for part in positions])[:, None, None]
    return np.asarray((np.log1p(moves / np.maximum(widths[:-1], moves / 10)) / steps).min(axis=0))


def _counted(fields: Array, starts: Array) -> Array:
    return np.where(np.isnan(starts), np.nan, np.where(np.isnan(fields), np.inf, fields))


def _extremes(field: Array) -> Array:
    rows = scratch.contiguous(field).reshape(len(field), -1)
    return np.array([np.fmin.reduce(rows, axis=1), np.fmax.reduce(rows, axis=1)], np.float64)


def _spanning(extremes: Array, others: Array | None) -> Array:
    if others is None or others.shape != extremes.shape:
        return extremes
    return np.array([np.fmin(extremes[0], others[0]), np.fmax(extremes[1], others[1])])
