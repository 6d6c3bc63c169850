"""Hold a model's `bounds` and `sums` against the stream; see `workflow.ingest.assumption_check`.

A reader may see only one output. So it reduces each sum to a few statistics over the cells, which
stay the same from output to output if every cell keeps that sum.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.constraints import Bounds, Sums, bounds_of, coefficients_of
from workflow.data.scaling import Scaling, ScalingSpec
from workflow.data.types import Array
from workflow.errors import ConfigError

CROSSING = 1e-3  # of a channel's range, by which a solver's own error may pass a bound
CHANGE = 1e-4  # of the size of its terms, by which a sum may change
GOLDEN_ANGLE = 2.399963  # between the weights of consecutive cells, which no wave resembles


class CellEvidence(NamedTuple):
    """What one field shows.

    Attributes:
        extremes: The lowest and highest value of each channel, (2, channels).
        sums: The statistics of each sum, (statistics, sums).
        cells: The number of cells that they cover.
        start: The same statistics before the step, if the field came with its start.
    """

    extremes: Array
    sums: Array
    cells: int
    start: Array | None = None


@dataclass(frozen=True, kw_only=True)
class CellAssumptions:
    """The settings of `Supervised` that are about each cell."""

    bounds: Bounds = ()
    sums: Sums = ()
    scaling: ScalingSpec = ()

    def __bool__(self) -> bool:
        return bool(self.bounds or self.sums)

    def evidence(self, field: Array, start: Array | None = None) -> CellEvidence | None:
        """Measure a field (channels, *grid). The model reports settings that do not fit it."""
        if not self or max(map(len, [self.bounds, self.scaling, *self.sums])) > len(field):
            return None
        rows = scratch.contiguous(field).reshape(len(field), -1)
        extremes = np.array([np.fmin.reduce(rows, axis=1), np.fmax.reduce(rows, axis=1)], float)
        sums, cells = self._statistics(rows)
        return CellEvidence(
            extremes, sums, cells, None if start is None else self._statistics(start)[0]
        )

    def _statistics(self, rows: Array) -> tuple[Array, int]:
        matrix = coefficients_of(self.sums, len(rows))
        found, cells = np.zeros((4, len(matrix))), 0
        for i, coefficients in enumerate(matrix):
            values = sum(coefficients[c] * rows[c].astype(float) for c in coefficients.nonzero()[0])
            places = np.flatnonzero(np.isfinite(values))
            if len(places):
                valid = np.take(values, places)
                weighted = (valid * np.cos(GOLDEN_ANGLE * places)).mean()
                found[:, i] = valid.min(), valid.max(), valid.mean(), weighted
            cells += len(places)
        return found, cells


class CellCheck:
    """Takes the evidence of all outputs in stream order."""

    def __init__(self, assumed: CellAssumptions) -> None:
        self._assumed = assumed

    def check(self, found: CellEvidence, first: CellEvidence | None, where: str) -> None:
        """Judge a field, given the first one of its uninterrupted series.

        Raises:
            ConfigError: It contradicts a setting.
        """
        self._check_bounds(found.extremes, where)
        start = first.sums if first and found.start is None else found.start
        if start is None:
            return
        sizes = np.nan_to_num(abs(found.extremes).max(axis=0))
        sizes = np.maximum(sizes, Scaling.of(self._assumed.scaling, len(sizes)).width)
        terms = abs(coefficients_of(self._assumed.sums, len(sizes))) @ sizes
        changes = abs(found.sums - start).max(axis=0)
        for index in np.flatnonzero(changes > CHANGE * terms):
            raise ConfigError(
                f"learners.model.sums: the cells of the data do not keep sum {index}. It has "
                f"changed by {changes[index]:.2g} {where}. Remove that entry, or train or resume "
                "with learners.model.sums=[]."
            )

    def _check_bounds(self, extremes: Array, where: str) -> None:
        channels = extremes.shape[1]
        ends = bounds_of(self._assumed.bounds, channels)
        allowed = CROSSING * Scaling.of(self._assumed.scaling, channels).width
        excess = (extremes - ends) * [[-1], [1]]
        for side, channel in np.argwhere(excess > allowed):
            raise ConfigError(
                f"learners.model.bounds: channel {channel} of the data reaches "
                f"{extremes[side, channel]:.3g} {where}, beyond its bound of "
                f"{ends[side, channel]:.3g}. Train or resume with "
                f"learners.model.bounds.{channel}=null."
            )
