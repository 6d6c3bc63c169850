"""Errors of predicted fields, shared by validation and `billow evaluate`."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.types import Array
from workflow.scoring.channel_errors import ChannelScales
from workflow.scoring.distributions import crps

ROUNDING = 2.0**-22  # a relative spread of this size is rounding of float32
DOUBLE_ROUNDING = 2.0**-44
ROUNDINGS = 32  # the least spread to divide by, in units of rounding
FLOOR = 0.01
SAME_DRAW = 1e-5  # of the target's standard deviation, for kernels whose rounding varies
ENSEMBLE_COLUMNS = ("crps", "spread", "mean_error")
BLOCK = 2**18  # values that are converted to float64 at once
LEVEL_CONTRAST = 10.0  # a field's spread over that of a quiet level, from which it hides that level

ByBlock = Callable[[slice], Array]  # returns some columns of all rows, in float64


class Cells(NamedTuple):
    """How the cells of a field count in its score.

    Attributes:
        weights: Their areas or volumes, which broadcast to the grid; None if all are equal.
        by_level: Whether each index of the first grid axis is scored on its own.
    """

    weights: Array | None = None
    by_level: bool = False


EQUAL_CELLS = Cells()


class TrueField:
    """Scores predictions (channels, *grid) per channel, over the truth's spatial spread.

    A vector counts as one channel. Cells in which the truth is NaN are left out. A score is NaN
    where the truth is uniform, and infinite where the prediction is not finite.

    Attributes:
        cells: How the cells count.
        own_spread: That of each channel and level, without any floor.
    """

    def __init__(self, truth: Array, cells: Cells = EQUAL_CELLS) -> None:
        self.cells = cells
        self._shape = truth.shape
        self._channels = len(truth) if truth.ndim > 1 else 1
        levels = truth.shape[1] if cells.by_level else 1
        self._rows = scratch.contiguous(truth).reshape(self._channels * levels, -1)
        step = max(1, BLOCK // len(self._rows))
        self._blocks = [slice(i, i + step) for i in range(0, self._rows.shape[1], step)]
        self._sizes = None  # of the cells in each level
        if cells.weights is not None:
            grid = truth.shape[1:] or truth.shape
            self._sizes = scratch.empty(grid, cells.weights.dtype, like=[truth])
            self._sizes[...] = scratch.elementwise(np.nan_to_num, cells.weights)
            self._sizes = self._sizes.reshape(levels, -1)
        self._has_weights = cells.weights is not None or bool(scratch.count(np.isnan, truth))
        self._totals = np.full(len(self._rows), float(self._rows.shape[1]))
        if self._has_weights:
            totals = np.sum([self._weights(block).sum(axis=1) for block in self._blocks], axis=0)
            self._totals = np.where(totals > 0, totals, 1)
        self._centre = self._mean(self._truth)[:, None]
        self._spread = self._rms(lambda block: self._truth(block) - self._centre)
        rounding = DOUBLE_ROUNDING if truth.dtype == np.float64 else ROUNDING
        self._rounding = rounding * np.abs(self._centre[:, 0])
        self._spread[self._spread <= self._rounding] = np.nan
        self.own_spread = self._spread

    def raise_spread_to(self, floor: Array) -> None:
        """Divide by at least this, and by more than rounding can cause. Uniform stays undefined."""
        self._spread = np.maximum(self.own_spread, np.fmax(floor, ROUNDINGS * self._rounding))

    def leave_out_quiet(self, least: Array) -> None:
        """Give no score to the channels whose spread is below these, unless that is all of them."""
        spreads = self.own_spread.reshape(self._channels, -1)
        is_quiet = ~(np.fmax.reduce(spreads, axis=1) > least)
        if not is_quiet.all():
            self._spread = np.where(is_quiet.repeat(spreads.shape[1]), np.nan, self._spread)

    def take_scales(self, scales: ChannelScales) -> None:
        """Score states without a grid by the mean and the spread of the training data."""
        self._centre, self._spread = scales.mean[:, None], scales.spread

    def within(self, block: Any) -> TrueField | None:
        """Return the scorer of the cells `(..., *slices)`, or None if it has no valid cell.

        It divides by the spread of the whole field, so that a quiet block has no huge error.
        """
        truth = self._rows.reshape(self._shape)[block]
        if scratch.count(np.isnan, truth) == truth.size:
            return None
        weights = self.cells.weights
        if weights is not None:
            weights = np.broadcast_to(weights, self._shape[1:])[block]
        part = TrueField(truth, self.cells._replace(weights=weights))
        part._spread = self._spread
        return part

    def vrmse(self, prediction: Array) -> Array:
        """Return the RMS error."""
        return self._relative(self._rms(self._errors_of(prediction)))

    def crps(self, draws: Array) -> Array:
        """Return the mean CRPS of draws (draws, channels, *grid); of one, its absolute error."""
        each = [*map(self._errors_of, draws)]

        def of_cells(block: slice) -> Array:
            return crps(np.stack([errors(block) for errors in each]), np.zeros(()))

        return self._relative(self._mean(of_cells))

    def spread(self, draws: Array) -> Array:
        """Return the RMS spread of draws, corrected for their number.

        It equals the error of their mean if the truth behaves like another draw.
        """
        rows = draws.reshape(len(draws), *self._rows.shape)
        spread = self._rms(lambda block: rows[..., block].std(axis=0, ddof=1, dtype=np.float64))
        return self._relative(spread * math.sqrt((len(draws) + 1) / len(draws)))

    def spatial_mean(self) -> Array:
        """Return the prediction that is uniform at the true mean."""
        return np.broadcast_to(self._centre, self._rows.shape)

    def _truth(self, block: slice) -> Array:
        return self._rows[:, block].astype(np.float64)

    def _errors_of(self, prediction: Array) -> ByBlock:
        rows = prediction
        if rows.shape != self._rows.shape:
            rows = scratch.contiguous(prediction).reshape(self._rows.shape)
        return lambda block: rows[:, block] - self._truth(block)

    def _weights(self, block: slice) -> Array:
        sizes = 1.0 if self._sizes is None else np.tile(self._sizes[:, block], (self._channels, 1))
        return np.where(np.isnan(self._rows[:, block]), 0, sizes).astype(np.float64)

    def _mean(self, values: ByBlock) -> Array:
        total = np.zeros(len(self._rows))
        for block in self._blocks:
            if self._has_weights:
                weights = self._weights(block)
                total += np.einsum("ij,ij->i", np.where(weights > 0, values(block), 0), weights)
            else:
                total += values(block).sum(axis=1)
        return np.asarray(total / self._totals)

    def _rms(self, values: ByBlock) -> Array:
        return np.asarray(np.sqrt(self._mean(lambda block: np.square(values(block)))))

    def _relative(self, errors: Array) -> Array:
        """Divide each row's error by its spread, and average over a channel's levels."""
        ratios = np.where(np.isfinite(errors), errors, np.inf) / self._spread
        ratios = ratios.reshape(self._channels, -1)
        defined = ~np.isnan(ratios)
        counts = defined.sum(axis=1)
        return np.asarray(ratios.sum(axis=1, where=defined) / np.where(counts, counts, np.nan))


class SpreadFloors:
    """Keeps frames that have lost their structure from deciding a mean score.

    A frame's spread counts as at least `FLOOR` of the largest that its trajectory has had so far.
    Nor may a quiet channel of a state swamp the others. Like a uniform one, it is left out while it
    has less than `FLOOR` of its spread in the training data, unless all have. `scales` has that.

    States without a grid, such as the rows of a table, have the spread of the training data.
    """

    def __init__(self, scales: ChannelScales | None = None, *, is_table: bool = False) -> None:
        self._is_table = is_table
        self._scales = scales
        self._largest: dict[Hashable, Array] = {}

    def true_field(
        self,
        trajectory: Hashable,
        truth: Array,
        cells: Cells,
        *,
        start: Array | None = None,
        whole_spread: Sequence[float] = (),
    ) -> TrueField:
        """Return the scorer of a trajectory's next frame. `start` is the frame before its first.

        A patch counts as having at least the `whole_spread` of each channel on its whole grid.
        """
        field = TrueField(truth, cells)
        scales = self._scales
        if scales is None or start is None or len(scales.mean) != len(truth):
            scales = None
        if scales and (self._is_table or truth.size == len(truth)):
            field.take_scales(scales)
            return field
        largest = self._largest.get(trajectory)
        if largest is None or largest.shape != field.own_spread.shape:
            largest = field.own_spread if start is None else TrueField(start, cells).own_spread
        largest = self._largest[trajectory] = np.fmax(largest, field.own_spread)
        floor = FLOOR * largest
        if len(whole_spread) == len(floor):  # levels keep their own scales
            floor = np.fmax(floor, whole_spread)
        field.raise_spread_to(floor)
        if scales:
            field.leave_out_quiet(FLOOR * scales.spread)
        return field


class FieldScore(NamedTuple):
    """An error of a prediction (channels, *grid), for each channel. Lower is better."""

    name: str
    definition: str
    function: Callable[[TrueField, Array], Array]

    def of_draws(self, truth: TrueField, draws: Array) -> Array:
        """Return the mean score of single draws (draws, channels, *grid)."""
        return np.asarray(np.mean([self.function(truth, draw) for draw in draws], axis=0))


# Each appears in the journal, the summary, the final block and `billow evaluate`.
FIELD_SCORES = [
    FieldScore(
        "VRMSE", "the RMS error divided by the true field's standard deviation", TrueField.vrmse
    ),
]


def vrmse(prediction: Array, truth: Array) -> Array:
    """Return the RMS error over the spatial standard deviation of the truth; see `TrueField`."""
    return TrueField(truth).vrmse(prediction)


def ensemble_scores(draws: Array, truth: Array | TrueField) -> Array:
    """Return `ENSEMBLE_COLUMNS` of draws (draws, channels, *grid) per channel, (3, channels)."""
    field = truth if isinstance(truth, TrueField) else TrueField(truth)
    mean = draws.mean(axis=0, dtype=np.float64)
    return np.stack([field.crps(draws), field.spread(draws), field.vrmse(mean)])


def draws_differ(draws: Array, truth: Array) -> bool:
    """Return whether predictions (draws, ...) for one sample differ by more than rounding."""
    rounding = SAME_DRAW * max(np.nanstd(truth), np.nanstd(draws[0]))
    return bool((np.abs(draws[1:] - draws[0]) > rounding).any())


def levels_differ(values: Array) -> bool:
    """Return whether one scale for all levels (levels, ...) would hide a quarter of them."""
    rows = [row[np.isfinite(row)] for row in values.real.astype(np.float64)]
    spreads = [spread for row in rows if row.size and (spread := row.std())]
    if len(spreads) < 2:
        return False
    return bool(np.concatenate(rows).std() > LEVEL_CONTRAST * np.quantile(spreads, 0.25))
