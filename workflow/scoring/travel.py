"""Estimate how many cells a signal travels from one output to the next.

Two successive changes of the fields are compared, so that a static background does not count.
Two estimates complement each other, and the larger one holds:

- The shift under which the later change best resembles the earlier one. It finds a pattern that
  moves as a whole, or in two directions, however far.
- The distance over which a change loses as much of its correlation as it does in one interval. It
  suits flows and waves of all directions, but cannot exceed the size of their structures. What the
  channels of one cell predict, such as growth or an oscillation in place, is no loss.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from workflow.data.types import Array

SIDES = {1: 4096, 2: 256, 3: 48}  # of the part of a grid that is examined
MAX_CHANNELS = 8
CLEAR_GAIN = 0.05  # in correlation, by which a shift must beat none
CLEAR_PEAK = 0.4  # in correlation, that a shift needs in fields which may be noise
FAR_PENALTY = 0.3  # of a correlation at half the grid, so that the nearest of equal peaks wins
ROUNDING = 2.0**-20  # of a channel's values; a smaller change says nothing


def examined_cells(grid: Sequence[int]) -> tuple[Array, ...]:
    """Return the index of the middle of a grid."""
    side = SIDES.get(len(grid), 1)
    return np.ix_(*(np.arange(max(0, n - side) // 2, min(n, (n + side) // 2)) for n in grid))


@np.errstate(all="ignore")
def cells_travelled(runs: Sequence[Sequence[Array]]) -> float | None:
    """Return the distance along the axis on which it is longest, or None if nothing changes.

    Args:
        runs: Each has two or three consecutive frames of one simulation, in `examined_cells`.
    """
    pairs = _in_equal_units([_compared(frames) for frames in runs])
    if not pairs:
        return None
    across_space = _correlations([(earlier, earlier) for earlier, _ in pairs])
    is_rough = _distance_to(across_space, 0.5) < 1
    grid = pairs[0][0].shape[1:]
    return max(
        _best_shift(_correlations(pairs), grid, least=CLEAR_PEAK if is_rough else 0.0),
        _distance_to(across_space, _local_correlation(pairs)),
    )


def _compared(frames: Sequence[Array]) -> Array:
    """Return the two changes, or else the frames, without their means and 0 where invalid."""
    values = np.array(frames, np.float64)
    values[~np.isfinite(values)] = np.nan
    cells = tuple(range(2, values.ndim))
    floor = ROUNDING * _rms(np.nan_to_num(values), (0, *cells))
    if len(values) > 2:
        values = np.diff(values[:3], axis=0)
    valid = ~np.isnan(values)
    means = values.sum(cells, where=valid, keepdims=True) / valid.sum(cells, keepdims=True)
    values = np.nan_to_num(values - means)
    return np.where(_rms(values, (0, *cells)) > floor, values, 0)


def _in_equal_units(pairs: Sequence[Array]) -> list[tuple[Array, Array]]:
    """Give each channel the same weight, and then each pair (2, channels, *grid) that varies."""
    sizes = sum(_rms(pair, (0, *range(2, pair.ndim))) for pair in pairs)
    scaled = (np.nan_to_num(pair / sizes) for pair in pairs if pair.any())
    return [tuple(pair / _rms(pair, None)) for pair in scaled]


def _rms(values: Array, axes: tuple[int, ...] | None) -> Array:
    return np.asarray(np.sqrt(np.square(values).mean(axes, keepdims=True)))


def _shifts(length: int) -> Array:
    """Return those up to half an axis, in the order of a discrete Fourier transform."""
    return np.concatenate([np.arange(length // 2 + 1), np.arange(-(length // 2), 0)])


def _correlations(pairs: Sequence[tuple[Array, Array]]) -> Array:
    """Return the correlation of the overlapping cells for each of the `_shifts`."""
    grid = pairs[0][0].shape[1:]
    padded, axes = [length + length // 2 for length in grid], range(len(grid))

    def waves(field: Any) -> Array:
        return np.fft.rfftn(field, padded, axes)

    def by_shift(spectrum: Any) -> Array:
        return np.asarray(np.fft.irfftn(spectrum, padded, axes)[np.ix_(*map(_shifts, grid))])

    channels = (both for pair in pairs for both in zip(*pair, strict=True))
    products = by_shift(sum(waves(a).conj() * waves(b) for a, b in channels))
    cells = waves(np.ones(grid))
    earlier, later = (sum(np.square(pair[i]).sum(axis=0) for pair in pairs) for i in (0, 1))
    squares = by_shift(waves(earlier).conj() * cells) * by_shift(cells.conj() * waves(later))
    return np.asarray(products / np.sqrt(np.maximum(squares, 1e-4 * squares.max())))


def _best_shift(correlations: Array, grid: Sequence[int], *, least: float) -> float:
    shifts = np.meshgrid(*map(_shifts, grid), indexing="ij", sparse=True)
    squares = sum(np.square(2 * shift / length) for shift, length in zip(shifts, grid, strict=True))
    scores = correlations * (1 - FAR_PENALTY * np.sqrt(squares))
    if not scores.max() > max(least, scores.flat[0] + CLEAR_GAIN):
        return 0.0
    best = np.unravel_index(scores.argmax(), scores.shape)
    return float(max(abs(shift.flat[i]) for shift, i in zip(shifts, best, strict=True)))


def _local_correlation(pairs: Sequence[tuple[Array, Array]]) -> float:
    """Return that of the later fields with their best linear prediction from the same cell."""
    flat = [(a.reshape(len(a), -1), b.reshape(len(b), -1)) for a, b in pairs]
    own, mixed = (np.sum([pair[0] @ pair[i].T for pair in flat], axis=0) for i in (0, 1))
    explained = np.trace(mixed.T @ np.linalg.pinv(own, 1e-6) @ mixed)
    total = sum(float(np.square(later).sum()) for _, later in flat)
    return math.sqrt(np.clip(explained / total, 0, 1)) if total else 1.0


def _distance_to(correlations: Array, level: float) -> float:
    """Return the least shift along an axis at which the correlation has fallen to a level."""
    distances = []
    for axis, count in enumerate(correlations.shape):
        line = np.moveaxis(correlations, axis, 0).reshape(count, -1)[: count // 2 + 1, 0]
        falling = np.minimum.accumulate(line)
        if falling[-1] < 1 - 1e-3:  # otherwise the fields do not vary along it
            lowest = int(falling.argmin()) + 1
            loss = np.sqrt((1 - falling[:lowest]).clip(0))  # which is linear in a small shift
            distances.append(float(np.interp(math.sqrt(1 - level), loss, np.arange(lowest))))
    return min(distances, default=0.0)
