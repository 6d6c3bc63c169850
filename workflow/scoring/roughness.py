"""Tell a field that its grid resolves well from one with shocks or noise."""

from __future__ import annotations

import math

import numpy as np

from workflow.data.types import Array

ROUNDING = 2.0**-18  # of a channel's values; smaller differences say nothing


@np.errstate(all="ignore")
def typical_wavelength(lines: Array, magnitude: Array) -> float:
    """Return the least, over the channels, of the wavelength that carries their gradient.

    In a wave of L cells, the second differences are 2 sin(pi / L) times as large as the first.
    Noise gives 3 cells, and so does a jump. Cells that are not finite are left out.

    Args:
        lines: Lines of cells along one axis, (channels, lines, cells).
        magnitude: The largest absolute value of each channel, which sets its rounding.
    """
    first, second = (_rms(np.diff(lines, order)) for order in (1, 2))
    ratios = (second / first)[second > ROUNDING * magnitude]
    return math.pi / math.asin(min(1.0, ratios.max() / 2)) if ratios.size else math.inf


def _rms(values: Array) -> Array:
    valid = np.isfinite(values)
    squares = np.square(values).sum(axis=(1, 2), where=valid)
    return np.asarray(np.sqrt(squares / valid.sum(axis=(1, 2))))
