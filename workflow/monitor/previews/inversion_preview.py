"""Encode one sample's spectra, and its true and inferred distribution, as a journal event."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.monitor.previews.field_previews import MAX_POINTS
from workflow.monitor.thumbnails import axis_width

EVENT = "learner/inversion"  # `step` is the training step
VERSION = 2  # 2 adds `x` and `unit`, if the spectra are in physical units
DRAWS = 2
BINS = 48
MAX_SPECTRA = 4


@dataclass(frozen=True)
class SpectrumUnits:
    """What is known of the physical meaning of a sample's spectra.

    Attributes:
        frequencies: Angular ones [rad/s].
        intensities: By array, the function that undoes its logarithm.
        unit: That of its result.
    """

    frequencies: Sequence[float] = ()
    intensities: Mapping[str, Callable[[Array], Array]] = field(default_factory=dict)
    unit: str = ""


def inversion_preview(
    spectra: Mapping[str, Array],
    truth: Array,
    draws: Array,
    *,
    column: str,
    label: str,
    units: SpectrumUnits | None = None,
) -> dict[str, Any]:
    """Return the event's fields. Each curve is a pair of lists, x and y.

    Args:
        spectra: Each of shape (frequencies,), by name.
        truth: One column of the sample's particles, (particles,).
        draws: That of the model's clouds, (draws, particles).
        column: Its name and unit.
        label: Says where the sample comes from.
        units: Those of the spectra.
    """
    low, high = np.float64(truth.min()), np.float64(truth.max())
    margin = 0.15 * axis_width(np.asarray(low), np.asarray(high))
    edges = np.linspace(low - margin, high + margin, BINS + 1)
    centres = (edges[:-1] + edges[1:]) / 2
    clouds = {"truth": truth} | {f"draw {i}": draw for i, draw in enumerate(draws, start=1)}
    shares = {name: 100 * np.histogram(one, edges)[0] / len(one) for name, one in clouds.items()}
    shown = dict([*spectra.items()][:MAX_SPECTRA])
    units, meaning = units or SpectrumUnits(), {}
    longest = max(map(len, shown.values()), default=0)
    x = np.arange(longest, dtype=np.float64)
    if 0 < longest <= len(units.frequencies):
        x, meaning["x"] = np.array(units.frequencies), "angular frequency [rad/s]"
    if shown and shown.keys() <= units.intensities.keys():
        shown = {name: units.intensities[name](values) for name, values in shown.items()}
        meaning["unit"] = units.unit
    return {
        "version": VERSION,
        "label": label,
        "column": column,
        **meaning,
        "spectra": {name: _curve(x[: len(values)], values) for name, values in shown.items()},
        "shares": {name: _curve(centres, share) for name, share in shares.items()},
    }


def _curve(x: Array, y: Array) -> list[list[float]]:
    stride = math.ceil(len(x) / MAX_POINTS)
    return [[float(f"{value:.6g}") for value in values[::stride]] for values in (x, y)]
