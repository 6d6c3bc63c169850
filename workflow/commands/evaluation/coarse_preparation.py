"""Give the output of a coarse solver the preparation of the test data.

    coarse output ──interpolate──▶ in place of the test data's fields ──transforms──▶ a target

The transforms thus see the grid that they were written for. Those of the user may instead come
before the interpolation, which suits a logarithm, or a value that marks land.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from transforms import meshes
from transforms.fields import Mask, NextStep
from workflow.data.abilities.transform_abilities import ResamplesAxes, has_fields, supports
from workflow.data.protocols import Transform
from workflow.data.types import Array, Box, Dimension, Dropped, Frame
from workflow.data.windows.tracks import NOW
from workflow.errors import DataError
from workflow.ingest import chain as chains
from workflow.scoring.cell_weights import coordinates_of
from workflow.scoring.cost import describe_grid
from workflow.scoring.resampling import ChannelResampler, Coordinates, filled

UNSTATED = 1.0  # the cell size of data that states none
LONGITUDE = re.compile(r"(.*_)?lon(gitude)?s?(_.*)?", re.I)


def preparations(chain: Sequence[Transform], where: object, seed: int) -> list[Preparation]:
    """Return the one that interpolates first and, if the user has transforms, the other one."""
    split = next(
        i
        for i, one in enumerate(chain)
        if isinstance(one, NextStep) or supports(one, ResamplesAxes)
    )
    splits = [0] if all(map(has_fields, chain[:split])) else [0, split]
    return [Preparation(chain, one, where, seed) for one in splits]


class Preparation:
    """Turns the successive outputs of one coarse simulation into the model's targets.

    Args:
        chain: The model's transforms.
        split: How many of them come before the interpolation.
        where: Names the simulation.
        seed: Of the transforms.
    """

    def __init__(self, chain: Sequence[Transform], split: int, where: object, seed: int) -> None:
        self._window = next(stage for stage in chain if isinstance(stage, NextStep))
        self._mask = next((stage for stage in chain if isinstance(stage, Mask)), Mask())
        self._coarse_stages, self._true_stages = (copy.deepcopy(chain[:split]) for _ in range(2))
        self._stages = copy.deepcopy(chain[split : chain.index(self._window)])
        self._later = [one for one in chains.after_window(chain) if supports(one, ResamplesAxes)]
        self._where = where
        self._seed = seed
        self._rng = np.random.default_rng(seed)
        self._resamplers: dict[str, list[ChannelResampler]] = {}
        self._is_start = True

    def __call__(
        self, coarse: Sequence[Frame], true: Sequence[Frame]
    ) -> dict[int, Array | Dropped]:
        """Take the boxes of both outputs at one time, and return the target of each true box.

        Raises:
            DataError: The outputs do not fit each other, or the first ones have different states.
        """
        coarse = [self._masked(frame, self._coarse_stages) for frame in coarse]
        true = [self._masked(frame, self._true_stages) for frame in true]
        given = tuple(f"{record}/" for record in self._window.given)
        own = [path for path in true[0].arrays if not f"{path}/".startswith(given)]
        on_grid = meshes.on_grid(true[0]).keys() & coarse[0].arrays.keys()
        fields = {path: self._interpolated(path, coarse, true) for path in own if path in on_grid}
        self._is_start = False
        targets = {}
        for frame in true:
            arrays = {path: array for path, array in frame.arrays.items() if path not in own}
            arrays |= {path: coarse[0].arrays[path] for path in own if path in coarse[0].arrays}
            arrays |= {path: field[_cells_of(frame.box)] for path, field in fields.items()}
            targets[frame.box.index] = self._target(replace(frame, arrays=arrays, summaries={}))
        return targets

    def _masked(self, frame: Frame, stages: Sequence[Transform]) -> Frame:
        """Apply the stages before the interpolation, and mark the fill values that would spread."""
        prepared = self._prepared(frame, stages) if stages else frame
        if isinstance(prepared, Dropped):
            raise unusable(prepared, self._where)
        return self._mask.apply(prepared, self._rng)

    def _prepared(self, frame: Frame, stages: Sequence[Transform]) -> Frame | Dropped:
        prepared = chains.prepare([*stages, self._window], frame, seed=self._seed)
        assert isinstance(prepared, Frame | Dropped), "the chain has a time window"
        return prepared

    def _target(self, frame: Frame) -> Array | Dropped:
        made = self._prepared(frame, self._stages)
        if isinstance(made, Frame):
            made = self._window.inspect(made)
        if isinstance(made, Dropped):
            return made
        if NOW not in (stacked := self._window.stack(made)):
            reason = f"it needs the fields {', '.join(self._window.records)}"
            return Dropped(key=frame.key, by="--coarse", reason=reason)
        target: Any = replace(made, arrays={NOW: stacked[NOW]})
        for stage in self._later:
            target = stage.apply(target, self._rng)
        return np.stack([*map(filled, target.arrays[NOW])])

    def _interpolated(self, path: str, coarse: Sequence[Frame], true: Sequence[Frame]) -> Array:
        """Return a coarse component on the whole true grid, in the true one's unit."""
        values, truth = _whole(coarse, path), _whole(true, path)
        axes = len(true[0].box.extent)
        grid, fine = values.shape[-len(coarse[0].box.extent) :], truth.shape[-axes:]
        if len(grid) != axes or np.greater(grid, fine).any():
            raise DataError(
                f"{self._where} has {describe_grid(grid)}, but the test data has "
                f"{describe_grid(fine)}. It needs the same axes, none of them finer."
            )
        if path in coarse[0].units and path in true[0].units:
            values = values * np.float64(coarse[0].units[path].si / true[0].units[path].si)
        dimensions = [*zip(_axes_of(coarse[0], path), _axes_of(true[0], path), strict=True)]
        coordinates = []
        for axis, (own, other) in enumerate(dimensions, -axes):
            values, known = _ordered(values, axis, own, other, fine[axis])
            coordinates.append(known)
        pairs = [*zip(_channels(values, grid), _channels(truth, fine), strict=True)]
        if path not in self._resamplers:
            self._resamplers[path] = [ChannelResampler(grid, fine, coordinates) for _ in pairs]
        channels = []
        for resampler, pair in zip(self._resamplers[path], pairs, strict=True):
            channels.append(resampler(*pair))
            if self._is_start:
                self._check_start(path, resampler, pair, dimensions)
        if np.iscomplexobj(truth):
            real, imaginary = np.reshape(channels, (2, *truth.shape))
            return np.asarray(real + 1j * imaginary)
        return np.reshape(channels, truth.shape)

    def _check_start(
        self,
        path: str,
        resampler: ChannelResampler,
        pair: tuple[Array, Array],
        dimensions: Sequence[tuple[Dimension, Dimension]],
    ) -> None:
        for axis, (own, true) in zip(resampler.axes[::-1], dimensions[::-1], strict=True):
            _check_domain(own, true, axis.placement.extra, self._where)
        if not resampler.is_same_state(*pair):
            raise DataError(
                f"{self._where} starts from another state or on another domain than the test "
                f"data: its first '{path}' differs by more than its resolution explains. Start "
                "it from the test data's first output."
            )


def unusable(dropped: Dropped, where: object) -> DataError:
    """Return the error for an output that cannot be scored."""
    return DataError(f"{where}: output {dropped.key.iteration} is unusable: {dropped.reason}")


def _check_domain(own: Dimension, true: Dimension, extra: int, where: object) -> None:
    """The ends may differ by a coarse cell, as values lie anywhere in it, and by `extra` cells."""
    if own.spacing is None or true.spacing is None or UNSTATED in (own.spacing, true.spacing):
        return
    own_low, true_low = own.origin or 0.0, true.origin or 0.0
    own_high, true_high = own_low + own.size * own.spacing, true_low + true.size * true.spacing
    distances = [own_low - true_low, own_high - true_high]
    if LONGITUDE.fullmatch(own.name):  # they may be rotated, which the state then shows
        distances = [distances[1] - distances[0]]
    if max(map(abs, distances)) > abs(own.spacing) + abs(extra * (own.spacing - true.spacing)):
        raise DataError(
            f"{where} covers {own.axis} from {own_low:g} to {own_high:g}, but the test data "
            f"from {true_low:g} to {true_high:g}. Both need the same domain."
        )


def _ordered(
    values: Array, axis: int, own: Dimension, true: Dimension, size: int
) -> tuple[Array, Coordinates | None]:
    """Give an axis the direction and the longitudes of the true one. Add their coordinates."""
    knots, points = coordinates_of(own), coordinates_of(true)
    if knots is None or points is None or (len(knots), len(points)) != (values.shape[axis], size):
        return values, None
    if LONGITUDE.fullmatch(own.name):
        knots, points = np.unwrap(knots, period=360), np.unwrap(points, period=360)
        is_shifted = abs(knots.mean() - points.mean()) > np.ptp(knots) / len(knots) * 2
        lowest = points.min() - np.ptp(points) / size / 2
        knots = (knots - lowest) % 360 + lowest if is_shifted else knots
    if points[-1] < points[0]:
        knots, points = -knots, -points
    if len(np.unique(knots)) < len(knots) or not (np.diff(points) > 0).all():
        return values, None
    order = np.argsort(knots)
    return values.take(order, axis), (tuple(knots[order]), tuple(points))


def _axes_of(frame: Frame, path: str) -> list[Dimension]:
    """Return the dimensions of a component's grid, in array order."""
    named = frame.dimensions.get(path.partition("/")[0], ())
    of_domain = frame.box.domain.dimensions() if frame.box.domain else ()
    known = {one.axis: one for one in of_domain}
    known |= {one.axis: one for one in named if one.spacing or one.values}
    return [known.get(axis, Dimension(axis)) for axis in frame.box.axes[::-1]]


def _channels(values: Array, grid: Sequence[int]) -> Array:
    parts = np.stack([values.real, values.imag]) if np.iscomplexobj(values) else values
    return np.asarray(parts, np.float64).reshape(-1, *grid)


def _whole(frames: Sequence[Frame], path: str) -> Array:
    """Join the boxes of a component. Cells that were not read are invalid."""
    box, first = frames[0].box, frames[0].arrays[path]
    if box.domain is None or box.extent == box.domain.shape:
        return first
    shape = *first.shape[: -len(box.extent)], *box.domain.shape[::-1]
    whole = np.full(shape, np.nan, np.result_type(first, np.float32))
    for frame in frames:
        whole[_cells_of(frame.box)] = frame.arrays[path]
    return whole


def _cells_of(box: Box) -> Any:
    """Return the index of a box in an array of its domain. A staggered field has further cells."""
    if box.domain is None or box.extent == box.domain.shape:
        return ...
    spans = (box.spans[axis] for axis in reversed(box.axes))
    return (..., *(slice(span.low, span.high) for span in spans))
