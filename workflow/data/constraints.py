"""What a prediction keeps: bounds, sums across the channels of a cell, and integrals.

A prediction is first clipped to its bounds. It then gets the least correction that restores all
sums and integrals together, where each value's *mobility* m weights its correction d:

    minimise the sum of d^2 / m        so that        d = m (A' lambda + mu)

A has the coefficients of the sums. Each cell has its own multipliers lambda, and each conserved
channel one mu for the whole grid. The mobility falls with the distance from the nearest bound, so a
small fraction changes by a small factor and keeps its sign. Under a power law it is the square of
the error that the law leads to expect. If the correction still crosses a bound or misses a sum, the
whole step is shortened. That keeps everything, because the start of the step does.

The functions take arrays or tensors of float64, (samples, channels, cells), in physical units.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from workflow.data.scaling import Scaling, ScalingSpec, constant_like
from workflow.data.types import Array
from workflow.data.windows.rollout import library_of
from workflow.errors import ConfigError

DEPENDENT = 1e-12  # of its size, that a constraint keeps if the others imply it
LEAST_POWER = 0.05  # a logarithm counts as this root
LEAST_SLACK = 1e-15  # of a channel's range
UNMET = 1e-9  # of the ranges of its terms, by which a sum may change in a step
ROUNDING = 1e-12  # of a channel's range, by which a bound may be crossed before it is clipped

Bounds = Sequence[Sequence[float | None] | None]  # by channel: the least and the greatest value
Sums = Sequence[Sequence[float]]  # the coefficients of each, by channel
Reduce = Callable[[Any], Any]


def bounds_of(bounds: Bounds, channels: int) -> Array:
    """Return the least and the greatest value of each channel, (2, channels)."""
    ends = np.tile([[-math.inf], [math.inf]], max(channels, len(bounds)))
    for channel, pair in enumerate(bounds):
        for side, end in enumerate(pair or ()):
            ends[side, channel] = ends[side, channel] if end is None else end
    return ends


def coefficients_of(sums: Sums, channels: int) -> Array:
    """Return them as a matrix (sums, channels)."""
    matrix = np.zeros((len(sums), max([channels, *map(len, sums)])))
    for row, own in zip(matrix, sums, strict=True):
        row[: len(own)] = own
    return matrix


def check_settings(bounds: Bounds, sums: Sums) -> None:
    """Raise ConfigError unless these are valid settings of `Supervised`."""
    are_pairs = all(pair is None or len(pair) == 2 for pair in bounds)
    if not (are_pairs and np.less(*bounds_of(bounds, 0)).all()):
        raise ConfigError(
            "bounds has an entry for each channel: null, or [least, greatest], either of which "
            f"may be null. Got {[*bounds]}."
        )
    matrix = coefficients_of(sums, 0)
    if not (np.isfinite(matrix).all() and matrix.any(axis=1).all()):
        raise ConfigError("Each entry of sums lists finite coefficients, of which some are not 0.")


def check_scaling(bounds: Bounds, sums: Sums, scaling: ScalingSpec) -> None:
    """Raise ConfigError unless a model can tell the physical values of its constrained channels."""
    bounded = np.flatnonzero(np.isfinite(bounds_of(bounds, 0)).any(axis=0))
    summed = np.flatnonzero(coefficients_of(sums, 0).any(axis=0))
    for channel in sorted({*bounded, *summed}):
        if channel >= len(scaling) or scaling[channel] is None:
            raise ConfigError(
                f"learners.model: channel {channel} has bounds or is in sums, so it needs a fixed "
                "scale. Give its usual range in transforms.normaliser.scaling.target, as in "
                "[{low: 0, high: 1}]."
            )


class Constraints:
    """The settings of `Supervised`, for a target with so many channels.

    Attributes:
        scaling: That of the target.
        ends: The least and the greatest value of each channel, (2, channels, 1).
        normalised_ends: The same, in the units of the network.

    Raises:
        ConfigError: They name further channels.
    """

    def __init__(
        self,
        channels: int,
        *,
        bounds: Bounds,
        sums: Sums,
        conserved: Sequence[int],
        scaling: ScalingSpec,
    ) -> None:
        named = max([len(bounds), *map(len, sums), max(conserved, default=-1) + 1])
        if named > channels:
            raise ConfigError(
                f"learners.model: bounds, sums or conserved name channel {named - 1}, but the "
                f"target has only {channels}. They count from 0."
            )
        self.scaling = Scaling.of(scaling, channels)
        self.ends = bounds_of(bounds, channels)[..., None]
        self.normalised_ends = self.scaling.normalise(self.ends)
        self._width = self.scaling.width[:, None]
        power = self.scaling.law.power[:, None]
        gain = np.where(power < 1, np.maximum(power, LEAST_POWER) ** -2, 0)
        self._mobility = np.array([gain, self._width * (power == 1)])
        self._sums = coefficients_of(sums, channels)
        self._sums_in_tolerances = self._sums / (UNMET * abs(self._sums) @ self._width)
        self._products = (self._sums[:, None] * self._sums).reshape(-1, channels)
        self._conserved = np.eye(channels)[sorted({*conserved})]
        is_corrected = self._sums.any(axis=0) | self._conserved.any(axis=0)
        self._is_corrected = is_corrected[:, None].astype(np.float64)

    @property
    def corrects(self) -> bool:
        """Whether there is more to keep than the bounds."""
        return bool(len(self._sums) or len(self._conserved))

    def clipped(self, values: Any) -> Any:
        """Return the nearest values within the bounds."""
        library, (low, high) = library_of(values), constant_like(self.ends, values)
        return library.minimum(library.maximum(values, low), high)

    def kept(
        self,
        prediction: Any,
        start: Any,
        weights: Any = None,
        *,
        all_reduce: Reduce = lambda own: own,
    ) -> Any:
        """Return a prediction within the bounds that has the sums and integrals of its start."""
        values = self.clipped(prediction)
        if not self.corrects:
            return values
        return self.clipped(self.corrected(values, start, weights, all_reduce=all_reduce))

    def corrected(
        self, values: Any, start: Any, weights: Any = None, *, all_reduce: Reduce = lambda own: own
    ) -> Any:
        """Restore the sums and integrals of values within the bounds.

        Args:
            values: The prediction.
            start: The state before its step.
            weights: Those of the cells in an integral, if they differ.
            all_reduce: Returns the sum of an array over all parts of a divided grid.
        """

        def integral(of: Any) -> Any:
            return all_reduce(of.sum(axis=-1, keepdims=True))

        library = library_of(values)
        low, high = constant_like(self.ends, values)
        width = constant_like(self._width, values)
        slack = library.minimum(library.minimum(values - low, high - values), width)
        slack = library.maximum(slack, constant_like(LEAST_SLACK * self._width, values))
        per_slack, fixed = constant_like(self._mobility, values)
        mobility = slack * (slack * per_slack + fixed)
        values = values - mobility * self._multipliers(values - start, mobility, weights, integral)

        nearest = self.clipped(values)
        room = abs(nearest - start) + constant_like(ROUNDING * self._width, values)
        excess = (abs(values - nearest) / room).sum(axis=1, keepdims=True)
        if len(self._sums):  # values at their bounds may have been too immobile to restore one
            unmet = abs(constant_like(self._sums_in_tolerances, values) @ (values - start)) - 1
            excess = excess + library.where(unmet > 0, unmet, 0.0).sum(axis=1, keepdims=True)
        if len(self._conserved):
            excess = integral(excess)
        given_up = excess / (1 + excess) * constant_like(self._is_corrected, values)
        return values + given_up * (start - values)

    def _multipliers(self, change: Any, mobility: Any, weights: Any, integral: Reduce) -> Any:
        """Return A' lambda + mu. The lambda of all cells are eliminated first."""
        library, count = library_of(change), len(self._sums)
        sums, conserved = (constant_like(one, change) for one in (self._sums, self._conserved))
        weights = 1.0 if weights is None else weights
        if not count:
            totals, sizes = integral(weights * change), integral(weights * mobility)
            least = constant_like((LEAST_SLACK * self._width) ** 2, change)
            return totals / (sizes + least) * constant_like(self._is_corrected, change)

        products = constant_like(self._products, change) @ mobility
        matrices = products.reshape(change.shape[0], count, count, change.shape[2])
        excess = (sums @ change)[:, :, None]
        if not len(self._conserved):
            return sums.T @ _solve(matrices, excess)[:, :, 0]

        own_mobility = conserved @ mobility
        coupling = (sums @ conserved.T)[..., None] * own_mobility[:, None]
        solved = _solve(matrices, library.concatenate([excess, coupling], axis=2))
        own_weights = conserved @ (weights * library.ones_like(change))
        weighted = coupling * own_weights[:, None]
        through_cells = library.einsum("bkic,bkjc->bij", weighted, solved)
        identity = constant_like((1 + DEPENDENT) * np.eye(len(self._conserved)), change)
        matrix = integral(own_weights * own_mobility) * identity
        matrix = matrix - integral(through_cells[:, :, 1:, None])[..., 0]
        totals = integral(own_weights * (conserved @ change))
        totals = totals - integral(through_cells[:, :, :1])
        of_grid = _solve(matrix[..., None], totals[..., None])[:, :, 0]
        of_cells = solved[:, :, 0] - (solved[:, :, 1:] * of_grid[:, None]).sum(axis=2)
        return sums.T @ of_cells + conserved.T @ of_grid


def _solve(matrices: Any, right: Any) -> Any:
    """Solve symmetric systems (samples, n, n, cells) for (samples, n, columns, cells).

    This is the elimination of Gauss and Jordan in operations that every export has.
    """
    library, size = library_of(right), int(matrices.shape[1])
    identity = np.eye(size)[..., None]
    regular = matrices * constant_like(1 + DEPENDENT * identity, right)
    rows = library.concatenate([regular, right], axis=2)
    is_pivot = constant_like(identity[..., None], right) == 1
    for i in range(size):
        column = rows[:, :, i : i + 1]
        pivot = rows[:, i : i + 1] / column[:, i : i + 1]
        rows = library.where(is_pivot[i], pivot, rows - column * pivot)
    return rows[:, :, size:]
