"""Find how the cells of a target count in its score, from what the data declares."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from workflow.data.abilities.transform_abilities import NamesParameters, ResamplesAxes, supports
from workflow.data.arrays import scratch
from workflow.data.contract import DataContract
from workflow.data.contract.comparison import TOLERANCE
from workflow.data.protocols import Transform
from workflow.data.types import Array, Box, Dimension
from workflow.data.windows.steps import INPUT
from workflow.scoring.field_scores import Cells

LATITUDE = re.compile(r"(.*_)?lat(itude)?s?(_.*)?", re.I)
LEVELS = re.compile(r".*(lev|depth|height|layer|pres|isobaric|sigma|altitude).*|pfull|s_rho", re.I)
MEASURE = re.compile(r"(cell_?|t)?(area|volume|weight)s?|areacell[aoru]|volcello|gw", re.I)
GAP = 1.5  # times the usual step, on a grid whose steps change smoothly
SCATTERS = 5  # of the steps about the usual one, that a gap must exceed besides


@dataclass(frozen=True, kw_only=True)
class CellWeights:
    """Gives the `Cells` of each sample.

    Attributes:
        measure: The label and the index of the input channel that holds the cells' sizes.
        widths: The relative sizes of the domain's cells along each axis on which they differ.
        stages: Those of the chain that crop or coarsen a box.
        levels: The name of the axis z, if it counts levels.
        has_numbers: Whether the target is a vector of parameters, such as drag and lift.
    """

    measure: tuple[str, int] | None = None
    widths: Mapping[str, Array] = field(default_factory=dict)
    stages: Sequence[ResamplesAxes] = ()
    levels: str = ""
    has_numbers: bool = False

    @classmethod
    def declared(
        cls, contract: DataContract, chain: Sequence[Transform], target: str, *, placed: bool = True
    ) -> CellWeights:
        """Read a contract. Without `placed`, a sample's cells may have moved within their box."""
        predicted = [channel.label for channel in contract.channels([target])]
        records = [re.split(r"[/\[]", label)[0] for label in predicted]
        dimensions = (d for record in records[::-1] for d in contract.dimensions.get(record, ()))
        grid = {dimension.axis: dimension for dimension in dimensions if dimension.size > 1}
        inputs = enumerate(channel.label for channel in contract.channels([INPUT]))
        named = {dimension.measure for dimension in grid.values()} - {""}
        measures = (
            (label, index)
            for index, label in inputs
            if (label in named if named else MEASURE.fullmatch(label))
            if label in contract.components and label not in predicted
        )
        widths = {axis: _widths(dimension) for axis, dimension in grid.items() if placed}
        has_levels = "z" in grid and len(grid) > 1 and _is(grid["z"], "level", LEVELS)
        if has_levels:
            widths.pop("z", None)
        return cls(
            measure=next(measures, None),
            widths={axis: sizes for axis, sizes in widths.items() if sizes is not None},
            stages=[stage for stage in chain if supports(stage, ResamplesAxes)],
            levels=grid["z"].name if has_levels else "",
            has_numbers=any(supports(s, NamesParameters) and target in s.makes() for s in chain),
        )

    def of(self, box: Box, arrays: Mapping[str, Array], target: str) -> Cells:
        """Return the cells of one model step of a sample."""
        grid = arrays[target].shape[1:]
        if len(grid) != len(box.extent):
            return Cells()
        return Cells(self._weights(box, arrays, grid), by_level=bool(self.levels))

    def describe(self, cells: Cells) -> str:
        """Say how these cells count, or return "" if all count alike."""
        parts = [f"level by level along {self.levels}"] if cells.by_level else []
        if cells.weights is not None:
            parts.append(f"weighted by {self.measure[0] if self.measure else 'cell size'}")
        return ", ".join(parts)

    def _weights(self, box: Box, arrays: Mapping[str, Array], grid: Sequence[int]) -> Array | None:
        if self.measure is not None and arrays[INPUT].shape[1:] == grid:
            return scratch.elementwise(np.abs, np.asarray(arrays[INPUT][self.measure[1]]))
        if not self.widths:
            return None
        vectors = []
        for axis in box.axes[::-1]:
            low, high, _ = box.spans[axis]
            vectors.append(
                self.widths[axis][low:high] if axis in self.widths else np.ones(high - low)
            )
        for stage in self.stages:
            vectors = stage.resample_axes(vectors)
        if tuple(map(len, vectors)) != grid:  # a patch, whose place is unknown
            return None
        weights = scratch.empty(grid, np.float64, like=[*arrays.values()])
        leading = functools.reduce(np.multiply.outer, vectors[:-1], np.ones(()))
        return np.multiply.outer(leading, vectors[-1], out=weights)


def _is(dimension: Dimension, kind: str, names: re.Pattern[str]) -> bool:
    """A name counts only where the attributes say nothing. Levels may have any unit."""
    is_open = not dimension.kind or (dimension.kind, kind) == ("other", "level")
    return bool(names.fullmatch(dimension.name)) if is_open else dimension.kind == kind


def coordinates_of(dimension: Dimension) -> Array | None:
    """Return those of the cells or of their edges, in the order of the arrays, if it has any."""
    if dimension.origin is not None and dimension.spacing:
        places = dimension.origin + dimension.spacing * np.arange(dimension.size)
        return places[::-1] if dimension.values else places  # they are read as they decrease
    if len(dimension.values) >= max(1, dimension.size) and not isinstance(dimension.values[0], str):
        return np.array(dimension.values, np.float64)
    return None


def _widths(dimension: Dimension) -> Array | None:
    """Return the relative sizes of the cells along an axis, or None if they are equal."""
    if sizes := dimension.sizes:
        return np.array(sizes) if max(sizes) > (1 + TOLERANCE) * min(sizes) else None
    if (places := coordinates_of(dimension)) is None:
        return None
    widths = None
    if len(places) > dimension.size:  # they are the edges
        widths = np.abs(np.diff(places))
        places = (places[1:] + places[:-1]) / 2
    elif not dimension.spacing:
        widths = _widths_around(places)
    if _is(dimension, "latitude", LATITUDE) and np.abs(places).max() <= 90.001:
        factors = np.cos(np.radians(places)).clip(0)
    elif dimension.axis == "r" and dimension.spacing:
        factors = np.abs(places + dimension.spacing / 2)  # the origin is the first cell's edge
    else:
        return widths
    return np.asarray(factors if widths is None else factors * widths)


@np.errstate(all="ignore")
def _widths_around(centres: Array) -> Array:
    """Return the mean of the steps to each cell's neighbours, except for steps across a gap.

    The usual step is the median of five. Where the steps only grow or only shrink, as on a
    stretched grid, that is the step itself. The jump of longitudes at the date line is a gap too.
    """
    steps = np.abs(np.diff(centres))
    if len(steps) < 3:
        return np.asarray(np.abs(np.gradient(centres)))
    outer, second, third = steps[[0, -1]], steps[[1, -2]], steps[[2, -3]]
    low, high = np.fmin(outer, second * np.fmax(1, second / third))  # what the next two suggest
    usual = np.median(sliding_window_view(np.r_[low, low, steps, high, high], 5), axis=1)
    excess = np.log(steps / usual)
    is_gap = excess > np.log(GAP) + SCATTERS * np.median(np.abs(excess))
    sides = sliding_window_view(np.pad(np.where(is_gap, np.nan, steps), 1, "edge"), 2)
    widths = np.nansum(sides, axis=1) / np.isfinite(sides).sum(axis=1)
    return np.asarray(np.where(np.isnan(widths), np.r_[usual, usual[-1]], widths))
