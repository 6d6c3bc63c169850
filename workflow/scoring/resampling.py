"""Bring a field of a coarse solver to a finer grid of the same domain, with the least loss.

Files seldom say where in its cell a value lies, or which cells are ghosts. Each channel therefore
takes, along each axis, the placement that best gives the true field. The start decides that. Later
outputs choose only among the placements that earlier ones could not tell apart, so that a placement
does not hide an error of the solver.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.scoring.domain import MOST_REPEATED
from workflow.scoring.outcome import TIE

SHIFTS = 0.0, -0.5, 0.5  # in cells: at the centres, the lower faces or the upper faces
FEWEST_CELLS = 4  # between ghost cells
SWEEPS = 4  # over all axes, since a wrong placement of one blurs the errors of the others
LIKELIEST = 12  # options of an axis
LINES = 12  # along each other axis, on which the placements of an axis are tried
UNDECIDED = 2  # times the least error, which chance decides if the field is not resolved
ALIKE = 1e-3  # of a field's spread, within which the errors of two placements are equal
SAME_STATE = 0.02  # of its spread, by which a start may differ beyond what the coarse grid explains
ROUNDING = 1e-6  # of its magnitude

Coordinates = tuple[tuple[float, ...], tuple[float, ...]]  # of the coarse and the fine points


class Placement(NamedTuple):
    """Where the values of both grids lie along an axis.

    Attributes:
        extra: The number of points beyond that of the cells: 1 for points on both walls, -1 for
            inner faces alone, and 2 more for each layer of ghost cells.
        shift: Of all points, in cells. With -0.5, they lie on the lower faces.
        are_means: Whether a value is the mean over its cell, as in a finite volume method.
        coordinates: Those that the data states, in place of all of the above.
    """

    extra: int = 0
    shift: float = 0.0
    are_means: bool = False
    coordinates: Coordinates | None = None

    def points(self, coarse: int, fine: int) -> tuple[Array, Array]:
        """Return the coordinates of so many points of each grid, by default in coarse cells."""
        if self.coordinates:
            return np.array(self.coordinates[0]), np.array(self.coordinates[1])
        first = (1 - self.extra) / 2 + self.shift
        scale = (coarse - self.extra) / (fine - self.extra)
        return first + np.arange(coarse), scale * (first + np.arange(fine))


class AxisResampler(NamedTuple):
    """Interpolates the last axis to `size` points.

    It uses the Fourier series if `periodic`, and else cubic splines. With `copies_ghosts`, the
    ghost cells hold boundary values, and do not continue the field.
    """

    size: int
    placement: Placement = Placement()
    periodic: bool = False
    copies_ghosts: bool = False

    def __call__(self, values: Array) -> Array:
        from scipy.interpolate import CubicSpline

        count = values.shape[-1]
        if count in (1, self.size):
            return np.repeat(values, self.size // count, axis=-1)
        ghosts = max(0, self.placement.extra // 2)
        knots, points = self.placement.points(count, self.size)
        if self.periodic:
            fine = self._by_series(values[..., ghosts:], points[ghosts] - knots[ghosts])
            fine = fine.take(np.arange(self.size) - ghosts, axis=-1, mode="wrap")
        else:
            inner = slice(ghosts, count - ghosts) if self.copies_ghosts else slice(None)
            spline = CubicSpline(knots[inner], values[..., inner], axis=-1)
            fine = spline(points)
            if self.placement.are_means:  # a mean is the value + width^2 / 24 * the curvature
                fine -= (1 - (points[1] - points[0]) ** 2) / 24 * spline(points, 2)
        if self.copies_ghosts:
            fine[..., :ghosts], fine[..., -ghosts:] = values[..., :ghosts], values[..., -ghosts:]
        return np.asarray(fine)

    def _by_series(self, values: Array, offset: float) -> Array:
        """Return one period, which begins `offset` coarse cells after the first value."""
        size = self.size - self.placement.extra
        count = values.shape[-1] + self.placement.extra // 2 - self.placement.extra
        waves = np.arange(count // 2 + 1)
        factors = np.exp(2j * np.pi * waves * offset / count) * size / count
        factors[2 * waves == count] /= 2  # the finer grid has this wave twice
        if self.placement.are_means:
            factors *= np.sinc(waves / size) / np.sinc(waves / count)
        return np.fft.irfft(np.fft.rfft(values[..., :count]) * factors, size)

    def round_trip(self, fine: Array, count: int) -> Array:
        """Return what remains of fine values after they are sampled at `count` coarse points."""
        from scipy.interpolate import CubicSpline

        if count == self.size:
            return fine
        knots, points = self.placement.points(count, self.size)
        order = np.argsort(points)
        sampled = CubicSpline(points[order], fine[..., order], axis=-1)(knots)
        return self._replace(placement=self.placement._replace(are_means=False))(sampled)


def _options(count: int, size: int, coordinates: Coordinates | None) -> list[AxisResampler]:
    """Return the ways to interpolate an axis, the simplest first."""
    if count in (1, size):
        return [AxisResampler(size)]
    extras = [0, 1, -1, *range(2, min(MOST_REPEATED + 1, count - FEWEST_CELLS) + 1)]
    kinds = [*((shift, False) for shift in SHIFTS), (0.0, True)]
    flags = False, True
    options = [
        AxisResampler(size, Placement(extra, *kind), periodic, copies)
        for extra, kind, periodic, copies in itertools.product(extras, kinds, flags, flags)
        if (extra >= 0 or not periodic) and (extra >= 2 or not copies)
    ]
    if coordinates:
        options.append(AxisResampler(size, Placement(coordinates=coordinates)))
    return options


class ChannelResampler:
    """Interpolates the successive outputs of one channel.

    Args:
        coarse: Its grid.
        fine: The grid to give.
        coordinates: Those of each axis, if known. The coarse ones must increase.

    Attributes:
        axes: The present choice for each axis.
    """

    def __init__(
        self, coarse: Sequence[int], fine: Sequence[int], coordinates: Sequence[Coordinates | None]
    ) -> None:
        self._options = [*map(_options, coarse, fine, coordinates)]
        self.axes = [options[0] for options in self._options]

    def __call__(self, coarse: Array, truth: Array) -> Array:
        """Return the coarse values on the grid of the truth, with its invalid cells."""
        values = filled(coarse)
        if np.isfinite(truth).any():
            self._fit(values, truth)
        for axis, resampler in enumerate(self.axes):
            values = _along(axis, resampler, values)
        return np.where(np.isnan(truth), np.nan, values)

    def is_same_state(self, coarse: Array, truth: Array) -> bool:
        """Return whether the coarse grid explains the difference between two fields.

        It loses what it cannot resolve, and its values may be smoothed over two of its cells.
        """
        from scipy.ndimage import gaussian_filter

        if not np.isfinite(truth).any():
            return True
        difference = np.nan_to_num(self(coarse, truth) - truth)
        kept = whole = filled(truth)
        for axis, (one, count) in enumerate(zip(self.axes, coarse.shape, strict=True)):
            kept = one.round_trip(kept.swapaxes(axis, -1), count).swapaxes(axis, -1)
        widths = np.divide(truth.shape, coarse.shape) / np.sqrt(3)  # of a mean over two cells
        modes = ["wrap" if one.periodic else "nearest" for one in self.axes]
        smoothing = gaussian_filter(whole, widths, mode=modes) - whole
        smoothing[np.isnan(truth)] = 0
        share = np.vdot(difference, smoothing) / (np.vdot(smoothing, smoothing) or 1)
        unexplained = difference - share.clip(-1, 1) * smoothing
        allowed = SAME_STATE * whole.std() + ROUNDING * _rms(whole) + 2 * _rms(kept - whole)
        return bool(_rms(unexplained) <= allowed)

    def _fit(self, coarse: Array, truth: Array) -> None:
        whole = filled(truth)
        rounding = ROUNDING * _rms(whole)
        lines = [_varying_lines(whole, axis) for axis in range(truth.ndim)]
        for _ in range(SWEEPS):
            before = [*self.axes]
            errors = [
                self._fit_axis(i, own, coarse, truth, rounding) for i, own in enumerate(lines)
            ]
            if self.axes == before:
                break
        for axis, (options, own) in enumerate(zip(self._options, errors, strict=True)):
            is_open = own <= UNDECIDED * own.min() + ALIKE * whole.std() + rounding
            kept = {one.placement for one in itertools.compress(options, is_open)}
            kept.add(self.axes[axis].placement)
            self._options[axis] = [one for one in options if one.placement in kept]

    def _fit_axis(
        self, axis: int, lines: dict[int, Array], coarse: Array, truth: Array, rounding: float
    ) -> Array:
        """Change the choice if another is clearly better, and return the error of each option.

        In an oblique wave, a shift along one axis can stand in for that along another. So the
        shifts of the other axes are tried too, with the likeliest options.
        """
        options = self._options[axis]
        for other, chosen in lines.items():
            truth = truth.take(chosen, other)
        combinations = [*itertools.product(*map(self._shifted, lines))]  # the present one first
        errors = np.full((len(combinations), len(options)), np.inf)
        tried = np.arange(len(options))
        for row, combination in zip(errors, combinations, strict=True):
            values = coarse
            for (other, chosen), resampler in zip(lines.items(), combination, strict=True):
                values = _along(other, resampler, values).take(chosen, other)
            for i in tried:
                row[i] = _rms(np.nan_to_num(_along(axis, options[i], values) - truth))
            tried = np.argsort(errors[0])[:LIKELIEST]
        if errors[0, options.index(self.axes[axis])] > TIE * errors.min() + rounding:
            best, option = np.argwhere(errors <= errors.min() + rounding)[0]
            self.axes = [*combinations[best]]
            self.axes.insert(axis, options[option])
        return np.asarray(errors.min(axis=0))

    def _shifted(self, axis: int) -> list[AxisResampler]:
        """Return the choice for an axis, and the options that differ from it only by a shift."""
        own = self.axes[axis]
        moved = (own._replace(placement=own.placement._replace(shift=one)) for one in SHIFTS)
        return [own, *(one for one in moved if one != own and one in self._options[axis])]


def _varying_lines(truth: Array, axis: int) -> dict[int, Array]:
    """Return the indices, on each other axis, of the lines along which a field varies most."""
    variances, lines = truth.var(axis=axis, keepdims=True), {}
    for other in sorted({*range(truth.ndim)} - {axis}):
        by_index = variances.swapaxes(other, 0).reshape(truth.shape[other], -1).sum(axis=1)
        lines[other] = np.argsort(by_index)[-LINES:]
        variances = variances.take(lines[other], other)
    return lines


def _along(axis: int, resampler: AxisResampler, values: Array) -> Array:
    return resampler(values.swapaxes(axis, -1)).swapaxes(axis, -1)


def _rms(values: Array) -> Any:
    return np.sqrt(np.square(values).mean())


def filled(channel: Array) -> Array:
    """Return float64 values in which each invalid cell has the nearest valid value."""
    from scipy.ndimage import distance_transform_edt

    invalid = ~np.isfinite(channel)
    if invalid.all():
        return np.zeros(channel.shape)
    if invalid.any():
        nearest = distance_transform_edt(invalid, return_distances=False, return_indices=True)
        channel = channel[tuple(nearest)]
    return np.asarray(channel, np.float64)
