"""The drift of each channel's integral in rollouts, and its power in bands of wavelengths."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from workflow.data.tiles import cells_of_tiles
from workflow.data.types import Array
from workflow.scoring.field_scores import ROUNDING

BANDS = ("long", "medium", "short")
SHORTEST_CELLS = (8, 4)  # the wavelengths down to which the first two bands reach
LEGEND = (
    "drift: the error of the integral, over the integral of the true magnitude.\n"
    "long, medium, short: the power over the true power, in waves of at least 8 cells, of 4 to 8, "
    "and of fewer."
)


def integral_drift(prediction: Array, truth: Array, weights: Array | None) -> Array:
    """Return |integral of the error| / integral of |truth| over the valid cells, by channel."""
    all_sizes = np.broadcast_to(1.0 if weights is None else weights, truth.shape[1:])
    sums = np.zeros((len(truth), 2))
    for channel, cells in itertools.product(range(len(truth)), cells_of_tiles(truth.shape[1:])):
        own, true = prediction[channel][cells], truth[channel][cells]
        sizes = np.nan_to_num(all_sizes[cells])
        total = functools.partial(np.sum, where=~np.isnan(true))
        error = total((own.astype(np.float64) - true) * sizes)
        sums[channel] += error, total(np.abs(true, dtype=np.float64) * sizes)
    error, magnitude = np.abs(sums.T)
    return np.where(magnitude > 0, np.where(np.isnan(error), np.inf, error) / magnitude, np.nan)


def band_power(field: Array, valid: Array, periodic: Sequence[bool]) -> Array:
    """Return the variance of a field (channels, *grid) in each band, (bands, channels).

    An axis that is not periodic gets a Hann window, or the jump between its edges would add power
    to all bands. Invalid cells count as the mean.
    """
    grid = field.shape[1:]
    frequencies = [*map(np.fft.fftfreq, grid[:-1]), np.fft.rfftfreq(grid[-1])]
    squares = functools.reduce(np.add.outer, [np.square(own) for own in frequencies])
    band = np.digitize(squares, [(1 + 1e-9) / cells**2 for cells in SHORTEST_CELLS]).ravel()
    mirrored = np.where(frequencies[-1] % 0.5 > 0, 2, 1)  # of the half that rfftn leaves out
    powers = []
    for values, counted in zip(field, valid, strict=True):
        mean = values.sum(dtype=np.float64, where=counted) / counted.sum()
        centred = np.where(counted, values - mean, 0)
        for axis in np.flatnonzero(np.logical_not(periodic)):
            window = np.hanning(grid[axis] + 2)[1:-1]
            centred *= window.reshape(-1, *[1] * (len(grid) - 1 - axis))
        power = np.square(np.abs(np.fft.rfftn(centred, norm="forward"))) * mirrored
        powers.append(np.bincount(band, power.ravel(), len(BANDS)))
    return np.transpose(powers)


class DriftAndPower:
    """Accumulates both over the rollouts that reach the largest number of steps.

    Args:
        periodic: Whether all axes are, or each; None for the nodes of a mesh, which have no bands.
    """

    def __init__(self, periodic: bool | Sequence[bool] | None) -> None:
        self._periodic = periodic
        self._steps = 0
        self._pending: tuple[Array, Array, Array | None] | None = None
        self._drifts: list[Array] = []
        self._powers: list[Array] = []  # predicted and true, (2, bands, channels)

    def add(self, steps: int, prediction: Array, truth: Array, weights: Array | None) -> None:
        """Take the result of so many steps. It is measured only if no longer one follows."""
        if steps < self._steps:
            return
        if steps == self._steps:
            self._measure()
        else:
            self._steps, self._drifts, self._powers = steps, [], []
        self._pending = prediction, truth, weights

    def _measure(self) -> None:
        if self._pending is None:
            return
        prediction, truth, weights = self._pending
        self._pending = None
        self._drifts.append(integral_drift(prediction, truth, weights))
        if self._periodic is not None:
            periodic = np.resize(self._periodic, truth.ndim - 1).tolist()
            grid = truth.shape[1:]
            for cells in cells_of_tiles(grid):  # the spectra of a large grid's tiles are summed
                pair = prediction[:, *cells], truth[:, *cells]
                wraps = np.logical_and(periodic, np.equal(pair[1].shape[1:], grid)).tolist()
                valid = ~np.isnan(pair[1])
                self._powers.append(np.stack([band_power(f, valid, wraps) for f in pair]))

    @np.errstate(all="ignore")
    def results(self, channels: Sequence[str]) -> dict[str, Any]:
        """Return the "steps", and by channel the mean "drift" and the ratio in each band."""
        self._measure()
        columns = {"drift": np.mean(self._drifts, axis=0)}
        if self._powers:
            predicted, true = np.sum(self._powers, axis=0)
            has_power = true > ROUNDING**2 * true.sum(axis=0)
            ratios = np.where(np.isnan(predicted), np.inf, predicted) / true
            columns |= zip(BANDS, np.where(has_power, ratios, np.nan), strict=True)
        by_channel = {
            name: {column: float(values[i]) for column, values in columns.items()}
            for i, name in enumerate(channels)
        }
        return {"version": 1, "steps": self._steps, "channels": by_channel}


def table_lines(results: Mapping[str, Any]) -> list[str]:
    """Format `DriftAndPower.results`."""
    columns = next(iter(results["channels"].values()))
    heading = f"at step {results['steps']}"
    lines = [f"{heading:20}" + "".join(f"{column:>13}" for column in columns)]
    for name, values in results["channels"].items():
        cells = ("-" if math.isnan(value) else f"{value:.3g}" for value in values.values())
        lines.append(f"  {name:18}" + "".join(f"{cell:>13}" for cell in cells))
    return lines + LEGEND.splitlines()[: len(columns)]
