"""Find the invalid cells of mesh components, replace them by NaN, and summarise the rest.

A peak or a point source must not be taken for a fault, so a value counts as one only if it is
extreme in itself, and far from all others. Ordinary fields cost a minimum, a maximum and a sample
of a few hundred cells. See docs/input-formats.md#invalid-values for the rules.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from workflow.data.arrays import scans, scratch
from workflow.data.arrays.huge_cells import huge_cells
from workflow.data.fill_values import LARGEST, MIN_FILL, NETCDF_FILL, is_usual_fill, may_be_fill
from workflow.data.types import Array, FieldSummary, Frame, Unit

FILL_GAP = 1e4  # of an unusual fill value over the rest
ABSURD = 2.0**24  # an outlier's least size and lead, at which float32 loses all other cells
COMPLEX_NAN = complex(math.nan, math.nan)  # each part becomes a channel
SAMPLED = 251  # cells that show what is usual
MIN_CELLS = 8  # fewer cannot show it


def inspect_fields(
    frame: Frame, paths: Iterable[str], *, fill_value: float | None = None, detect: bool = True
) -> Frame:
    """Return the frame with NaN in the invalid cells of these components, and their summaries.

    Components that already have a summary are left as they are.

    Args:
        frame: A frame with the components.
        paths: Their paths.
        fill_value: A stored value that marks invalid cells.
        detect: Whether to look for other fill values and for outliers.
    """
    detect = detect and not any(summary.trusted for summary in frame.summaries.values())
    fields = {
        path: _Cells(np.atleast_1d(frame.arrays[path]), len(frame.box.extent))
        for path in paths
        if path not in frame.summaries
    }
    if not fields:
        return frame
    summaries = {}
    with np.errstate(all="ignore"):
        for cells in fields.values():
            cells.mask(fill_value, detect)
        fills = sorted({value for cells in fields.values() for value in cells.fills})
        for path, cells in fields.items():
            cells.mask_known(fills)
            unit = frame.units.get(path) or Unit(si=1.0)
            summaries[path] = cells.summary(unit, trusted=not detect)
    arrays = {path: cells.values for path, cells in fields.items() if cells.changed}
    return replace(
        frame, arrays={**frame.arrays, **arrays}, summaries={**frame.summaries, **summaries}
    )


def equals_fill(values: Array, fill: float) -> Array:
    """Return the cells that hold a fill value, which may have been rounded to float32."""
    cells: Array = np.logical_or.reduce([values == form for form in _forms_of(fill)])
    return cells


def _forms_of(fill: float) -> set[float]:
    single = float(np.float32(fill)) if abs(fill) <= LARGEST else 0.0
    return {fill, single or fill}


class _Masked(NamedTuple):
    """A copy of a real field with NaN in place of one value, and the extremes of the rest."""

    values: Array
    rest: scans.Extremes


class _Cells:
    """One component. Its values are copied before the first change."""

    def __init__(self, values: Array, axes: int) -> None:
        self.values = values
        self.changed = False
        self._may_write = False
        self._leading = values.shape[: values.ndim - axes] if 0 < axes < values.ndim else ()
        self.fills: list[float] = []
        self._outlier = 0.0
        self._measure()

    def _measure(self) -> None:
        self._low, self._high, self._invalid = scans.extremes(self.values.real)

    def _remove(self, where: tuple[int, ...], cells: Array) -> None:
        if not self._may_write:
            dtype = np.result_type(self.values.dtype, np.float32)
            self.values = scratch.copy(self.values, dtype)
            self.changed = self._may_write = True
        self.values[where][cells] = COMPLEX_NAN if self.values.dtype.kind == "c" else np.nan
        if not where:  # otherwise `mask` does so, after the last channel
            self._measure()

    def _replace(self, masked: _Masked) -> None:
        self.values = masked.values
        self.changed = True
        self._may_write = False  # it was converted as final
        self._low, self._high, self._invalid = masked.rest

    def mask(self, fill_value: float | None, detect: bool) -> None:
        if self.values.dtype.kind == "c" and (cells := np.isnan(self.values)).any():
            self._remove((), cells)
        if fill_value is not None and self._remove_fill(fill_value):
            self.fills.append(fill_value)
        if detect and self.values.dtype.kind in "fiu" and self.values.size:
            for where in np.ndindex(self._leading) if self._leading else [()]:
                while self._mask_extremes(where):
                    pass
            if self._leading and self.changed:
                self._measure()

    def _remove_fill(self, fill: float) -> bool:
        """Mask a known fill value. Return whether any cell had it."""
        if self.values.dtype in scans.FLOATS:
            forms = {float(self.values.dtype.type(form)) for form in _forms_of(fill)}
            invalid = self._invalid
            for form in forms:
                if self._low <= form <= self._high:
                    self._replace(_without(self.values, form))
            return self._invalid > invalid
        cells = equals_fill(self.values, fill)
        if not cells.any():
            return False
        self._remove((), cells)
        return True

    def mask_known(self, fills: Iterable[float]) -> None:
        """Mask the fill values of other fields. A field that is uniform cannot reveal its own."""
        for fill in fills:
            if any(math.isclose(fill, end, rel_tol=1e-7) for end in (self._low, self._high)):
                self.mask(fill, detect=False)

    def _mask_extremes(self, where: tuple[int, ...]) -> bool:
        """Mask a fill value or the outliers of one channel; return whether there were any."""
        values = self.values[where]
        low, high = scans.extremes(values)[:2] if where else (self._low, self._high)
        sample = np.sort(values.flat[:: values.size // SAMPLED | 1]).astype(np.float64)
        sample = sample[sample.searchsorted(low, "right") : sample.searchsorted(high)]
        for value in (low, high):
            masked = _without_fill(values, value, sample)
            if masked is None:
                continue
            if where:
                self._remove(where, values == value)
            else:
                self._replace(masked)
            self.fills.append(value)
            return True
        if low < high and (cells := _outliers(values, low, high, sample)) is not None:
            self._outlier = max(self._outlier, float(np.abs(values[cells].astype(float)).max()))
            self._remove(where, cells)
            return True
        return False

    def summary(self, unit: Unit, *, trusted: bool) -> FieldSummary:
        low, high = sorted([self._low * unit.si, self._high * unit.si])
        return FieldSummary(
            low=low,
            high=high,
            dimension=tuple(unit.dimension),
            invalid=self._invalid,
            fill_values=tuple(value * unit.si for value in self.fills),
            outlier=self._outlier * unit.si,
            oscillates=_oscillates(self.values.real, self._high - self._low),
            trusted=trusted,
        )


def _without(values: Array, value: float) -> _Masked:
    out = scratch.empty(values.shape, np.result_type(values.dtype, np.float32), like=[values])
    return _Masked(out, scans.convert(values, out, fill=value, final=True))


def _without_fill(values: Array, value: float, sample: Array) -> _Masked | None:
    """Mask an extreme value if it is a fill value. `sample` has sorted ones in between."""
    if not (MIN_FILL <= abs(value) < math.inf and may_be_fill(value)):
        return None
    if is_usual_fill(value):
        masked = _without(values, value)
        low, high = masked.rest[:2] if masked.rest.invalid < values.size else (0.0, 0.0)
        rare = len(sample) // 32  # cells at each end, which may be far from the others
        spread = sample[-1 - rare] - sample[rare] if rare else high - low
        apart = min(abs(value - low), abs(value - high)) > spread / 10
        return masked if apart and (low < high or not 0 < value < NETCDF_FILL / 2) else None
    if len(sample) < MIN_CELLS or max(-sample[0], sample[-1]) * FILL_GAP > abs(value):
        return None
    if np.count_nonzero(np.diff(sample)) < MIN_CELLS - 1:  # such as a field of a few materials
        return None
    if scratch.count(lambda own: own == value, values) < 2:
        return None
    masked = _without(values, value)
    rest = masked.rest
    if -value in (rest.low, rest.high):  # a fill value may come with both signs
        rest = _without(masked.values, -value).rest
    return masked if max(-rest.low, rest.high) <= abs(value) / FILL_GAP else None


def _outliers(values: Array, low: float, high: float, sample: Array) -> Array | None:
    """Return the few cells that are infinite, or too large to be results of the solver."""
    if values.size < MIN_CELLS:
        return None
    if math.isinf(low) or math.isinf(high):
        infinite: Array = np.isinf(values)
        most = min(max(3, values.size // 100), values.size // 4)
        return infinite if np.count_nonzero(infinite) <= most else None
    usual = float(sample[-1 - len(sample) // 8] - sample[len(sample) // 8]) if len(sample) else 0.0
    if high - low < ABSURD * max(1.0, usual / 2):
        return None
    found = huge_cells(values, ABSURD)
    return found.cells if found and found.least >= ABSURD else None


def _oscillates(values: Array, span: float) -> bool:
    """Return whether neighbouring valid cells are anticorrelated on a middle line of the grid.

    A line across a thin slab may hold only noise, so along all but the last axis the oscillation
    must be a visible part of the field's `span`.
    """
    middle = tuple(n // 2 for n in values.shape)
    for axis in range(values.ndim if values.size else 0):
        line = values[(*middle[:axis], slice(None), *middle[axis + 1 :])].astype(np.float64)
        total = line.sum()
        if math.isnan(total):
            line = line[~np.isnan(line)]
            total = line.sum()
        if len(line) >= MIN_CELLS:
            line -= total / len(line)
            power = line @ line
            visible = axis == values.ndim - 1 or math.sqrt(power / len(line)) > span / 20
            if visible and line[1:] @ line[:-1] < -0.8 * power:
                return True
    return False
