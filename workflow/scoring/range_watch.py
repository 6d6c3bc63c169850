"""Whether rollouts stay in the range of the data, and keep its bounds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.types import Array
from workflow.scoring.channel_errors import channel_name, some_cells

OUTWARD = np.array([[-1.0], [1.0]])  # the direction in which the lowest and highest values leave
PARTS = 4  # of a trajectory; the last three show its trend
TREND_MARGIN = 2.0
WIDEST = 1000.0  # a range that has grown this much says nothing
NEGATIVE = 1e-3  # of the largest value
OVERSHOOT = 1e-2  # of the range, from which another bound counts as crossed
PLATEAU_SHARE, PLATEAU_CELLS = 0.02, 3  # of a field that has one extreme value, at least
EXAMINED_CELLS = 2**12  # of a field, for that


class Crossing(NamedTuple):
    """A bound of the data that a rollout passes.

    Attributes:
        step: The first step at which it does.
        channel: The one that has the bound.
        bound: Its value.
        reached: The furthest value beyond it.
        peak: The channel's highest value in the data.
    """

    step: int
    channel: int
    bound: float
    reached: float
    peak: float

    @property
    def is_negative(self) -> bool:
        return self.reached < self.bound == 0


class RangeWatch:
    """Compares the extremes of predictions with those of the data, which may arrive later.

    A prediction is outside if it passes the data's range by more than its width w. Where the data
    still grows at the rate r at its end, the limit after n steps is w (1 + 2 (exp(r n) - 1)). A
    channel that is constant in the data has no range.

    Args:
        known: The lowest and highest values of further data, (2, channels).
        least_widths: Those that count for channels which are almost constant.
    """

    def __init__(self, known: Array | None = None, least_widths: Array | None = None) -> None:
        self._least_widths = least_widths
        self._data = known
        self._by_position = defaultdict[Hashable, dict[int, Array]](dict)  # of each trajectory
        self._predicted: dict[int, Array] = {}  # by step, over all rollouts
        self._rates: Array | None = None
        self._plateaus: Array | None = None  # the outermost extremes that many cells have had

    def add_data(self, field: Array, trajectory: Hashable = None, position: int = 0) -> None:
        """Take a true field (channels, *grid). A `trajectory` lets it count towards the trend."""
        extremes = _extremes(field)
        self._data = _spanning(extremes, self._data)
        cells = some_cells(field, EXAMINED_CELLS)
        counts = (cells == extremes[..., None]).sum(axis=2)
        is_plateau = counts >= max(PLATEAU_CELLS, PLATEAU_SHARE * cells.shape[1])
        is_plateau &= extremes[0] < extremes[1]  # a uniform start shows nothing
        self._plateaus = _spanning(np.where(is_plateau, extremes, np.nan), self._plateaus)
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
        if self._least_widths is not None and self._least_widths.shape == width.shape:
            width = np.maximum(width, self._least_widths)
        excess = OUTWARD * (self._predicted[step] - self._data)
        is_beyond = excess > width * self._margins(step)
        return bool(is_beyond.any() or np.isinf(self._predicted[step]).any())

    def first_outside(self) -> int | None:
        return next(filter(self.is_outside, sorted(self._predicted)), None)

    def crossings(self, steps: int) -> list[Crossing]:
        """Find the bounds that are passed within some steps, the earliest first.

        Zero is a bound of a channel that never tends to be negative. So is an extreme of the data
        that many cells of a field have exactly.
        """
        assert self._data is not None
        low, high = self._data
        is_settled = self._trend() == 0
        bounds = np.where(is_settled & (self._plateaus == self._data), self._data, np.nan)
        allowed = np.tile(OVERSHOOT * (high - low), (2, 1))
        is_positive = (low >= 0) & (high > 0) & is_settled[0]
        predicted = np.array([self._predicted[step] for step in range(1, steps + 1)])
        predicted = predicted.reshape(steps, *bounds.shape)
        is_negative = is_positive & (predicted[:, 0] < -NEGATIVE * high).any(axis=0)
        bounds[0, is_negative], allowed[0, is_negative] = 0.0, NEGATIVE * high[is_negative]
        excess = OUTWARD * (predicted - bounds)
        found = []
        for side, channel in np.argwhere((excess > allowed).any(axis=0)).tolist():
            own = excess[:, side, channel]
            step = 1 + int(np.argmax(own > allowed[side, channel]))
            reached = predicted[np.nanargmax(own), side, channel]
            found.append(Crossing(step, channel, bounds[side, channel], reached, high[channel]))
        return sorted(found)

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


def describe_crossings(crossings: Sequence[Crossing], channels: Sequence[str]) -> list[str]:
    """Return sentences that name each of them."""
    sentences = []
    if negative := [one for one in crossings if one.is_negative]:
        first, *others = (channel_name(channels, one.channel) for one in negative)
        step, _, _, reached, peak = negative[0]
        sentences.append(
            f"From step {step} on, {first} becomes NEGATIVE, down to {100 * reached / peak:.2g} % "
            "of its peak. In the data it never is."
            + f" The same holds for {', '.join(others)}."
            * bool(others)
        )
    for step, channel, bound, reached, _ in (one for one in crossings if not one.is_negative):
        sentences.append(
            f"From step {step} on, {channel_name(channels, channel)} CROSSES {bound:.4g}, and "
            f"reaches {reached:.4g}. The data stops at that value."
        )
    return sentences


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
