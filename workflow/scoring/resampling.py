"""Bring the fields of a coarse solver to a finer grid of the same domain, with the least loss.

A periodic axis is interpolated by its Fourier series, and any other by cubic splines. Files seldom
say where in its cell a value lies, so each axis takes the placement that best gives a known field.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array


class Placement(enum.Enum):
    """Which points the two grids share."""

    CENTRES = enum.auto()  # none: the values lie at the centres of their cells
    FIRST = enum.auto()  # the first
    ENDS = enum.auto()  # the first and the last, as on walls


class AxisResampler(NamedTuple):
    """Interpolates one axis to `size` cells."""

    size: int
    periodic: bool
    placement: Placement = Placement.CENTRES

    def __call__(self, values: Array, axis: int) -> Array:
        from scipy.interpolate import CubicSpline

        count = values.shape[axis]
        if count in (1, self.size):
            return np.repeat(values, self.size // count, axis)
        scale = count / self.size
        if self.placement is Placement.ENDS:
            scale = (count - 1) / (self.size - 1)
        first = (scale - 1) / 2 if self.placement is Placement.CENTRES else 0.0
        if not self.periodic or self.placement is Placement.ENDS:
            spline = CubicSpline(np.arange(count), values, axis=axis)
            return np.asarray(spline(first + scale * np.arange(self.size)))
        waves = np.arange(count // 2 + 1)
        factors = np.exp(2j * np.pi * waves * first / count) / scale
        factors[2 * waves == count] /= 2  # the finer grid has this wave twice
        spectrum = np.fft.rfft(np.moveaxis(values, axis, -1)) * factors
        return np.moveaxis(np.fft.irfft(spectrum, self.size), -1, axis)


def resampled(coarse: Array, axes: Sequence[AxisResampler]) -> Array:
    """Interpolate (channels, *grid). An invalid cell first gets the nearest valid value."""
    values = np.stack([_filled(channel) for channel in coarse], dtype=np.float64)
    for index, resampler in enumerate(axes, 1):
        values = resampler(values, index)
    return values


def fitted_axes(
    coarse: Array, fine: Array, cells: Any, axes: Sequence[AxisResampler]
) -> list[AxisResampler]:
    """Return the axes with the placements that best give `fine`, which covers some `cells`."""
    chosen = [*axes]
    variances = np.nanvar(fine.reshape(len(fine), -1), axis=1)
    weights = np.divide(1, variances, out=np.zeros_like(variances), where=variances > 0)

    def error(option: Sequence[AxisResampler]) -> float:
        squares = np.square(resampled(coarse, option)[cells] - fine)
        return float(np.nansum(squares.reshape(len(fine), -1), axis=1) @ weights)

    for i, axis in enumerate(axes):
        own = (axis._replace(placement=placement) for placement in Placement)
        chosen = min(([*chosen[:i], one, *chosen[i + 1 :]] for one in own), key=error)
    return chosen


def _filled(channel: Array) -> Array:
    from scipy.ndimage import distance_transform_edt

    invalid = ~np.isfinite(channel)
    if invalid.all():
        return np.zeros_like(channel)
    if not invalid.any():
        return channel
    nearest = distance_transform_edt(invalid, return_distances=False, return_indices=True)
    return np.asarray(channel[tuple(nearest)])
