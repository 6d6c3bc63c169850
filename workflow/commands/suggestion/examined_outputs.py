"""Reduce some outputs of a source to what `domain_settings` judges, one slab at a time."""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import chain as chained
from itertools import islice, pairwise
from typing import Any, NamedTuple

import numpy as np

from transforms.fields import Channels
from workflow import streams
from workflow.commands.suggestion.cell_sizes import Weighting
from workflow.commands.suggestion.inventory import Inventory, readable_iterations
from workflow.data import plugins
from workflow.data.abilities.patches import is_part
from workflow.data.contract import DataContract
from workflow.data.protocols import Transform
from workflow.data.tiles import WHOLE, make_slabs, make_tiles
from workflow.data.types import Array, Box, Dropped, Sample
from workflow.data.windows.steps import INPUT, TARGET
from workflow.data.windows.trajectories import place_of
from workflow.ingest import chain as chains
from workflow.ingest.local.pipeline import Pipeline
from workflow.scoring.cell_weights import LATITUDE, MEASURE, CellWeights
from workflow.scoring.channel_errors import some_cells
from workflow.scoring.domain import Drift, drift_ratio, line_cells, sums_of, weights_along_axes
from workflow.scoring.travel import MAX_CHANNELS, examined_cells
from workflow.streams.openpmd.iteration import Iteration

RUN_LENGTH = 3  # consecutive outputs
ZERO_MEAN = 1e-3  # of a channel's standard deviation
KEPT_VALUES = 2**14  # of an output, that show the range of each channel
SPREAD_CELLS = 2**18  # that show the typical change


class Output(NamedTuple):
    """What is kept of one.

    Attributes:
        lines: Some of them along each axis.
        middle: A part of the grid.
        follows: Whether it is the next output of the one that was read before it.
        drifts: By weighting and channel, since the previous output that was read, if that is of its
            member.
        has_drifted: By weighting and channel, whether a run would have refused its mean by now.
        cells: Some of them, from all over the grid, (channels, cells).
        simulation: The one that it belongs to.
        latitudes: The axes that are such.
        sizes: The areas or volumes of the cells, if the data declares any and this is the first.
    """

    labels: Sequence[str]
    axes: Sequence[str]
    lines: Sequence[Array]
    middle: Array
    follows: bool
    drifts: Sequence[Sequence[float | None]] | None
    has_drifted: Sequence[Sequence[bool]]
    has_zero_mean: Sequence[bool]
    cells: Array
    simulation: Hashable
    latitudes: Collection[str] = ()
    sizes: Array | None = None


class Reading(NamedTuple):
    """How outputs are examined: without their `repeated` cells, under each of some weightings."""

    repeated: Sequence[int] = ()
    weightings: Sequence[Weighting] = (Weighting(),)


def examine(
    source: Inventory,
    stages: Sequence[Mapping[str, Any]],
    records: Sequence[str],
    given: Sequence[str],
    runs: int,
    reading: Reading,
) -> Iterator[Output]:
    """Yield so many runs of consecutive outputs, as far as they have the shape of the first.

    Args:
        stages: The transforms that put the fields of the whole domain on one grid.
    """
    usable = [i for i, (_, offered) in enumerate(source.stamps) if {*records} <= {*offered}]
    starts = np.linspace(0, max(0, len(usable) - RUN_LENGTH), runs).astype(int)
    chosen = {place for start in starts for place in usable[start : start + RUN_LENGTH]}
    successors = {later for earlier, later in pairwise(usable) if earlier in chosen}
    chain = [plugins.build(dict(stage), "init") for stage in stages]
    chain.append(Channels(records=tuple(records)))
    measures = [name for name in given if MEASURE.fullmatch(name)][:1]
    if measures and all(measures[0] in offered for _, offered in source.stamps):
        chain.append(Channels(records=tuple(measures), name=INPUT))
    pipeline = Pipeline(chain, seed=0)
    layout = source.inferred.layout if source.inferred else None
    name = source.path.name
    reader = streams.open_reader(source.engine, source.path, name=name, follow=False, layout=layout)
    previous: _Reduced | None = None
    with closing(reader):
        iterations = islice(readable_iterations(reader, []), max(chosen, default=-1) + 1)
        for place, iteration in enumerate(iterations):
            for boxes in _grids_of(iteration, in_slabs=not stages) if place in chosen else ():
                slabs = _samples(iteration, boxes, chain, pipeline)
                if (first := next(slabs, None)) is None:
                    continue
                declared = CellWeights.declared(pipeline.contract, chain, TARGET)
                reduced = _Reduced(first, place, reading, None if previous else declared)
                for slab in chained([first], slabs):
                    reduced.add(slab)
                if previous is None or previous.shape == reduced.shape:
                    labels = [channel.label for channel in pipeline.contract.channels(records)]
                    output = reduced.after(previous, labels, is_next=place in successors)
                    yield output._replace(latitudes=_latitudes(pipeline.contract))
                    previous = reduced
            iteration.release()


def _latitudes(contract: DataContract) -> set[str]:
    """A name counts only where the attributes say nothing."""
    dimensions = chained.from_iterable(contract.dimensions.values())
    return {
        one.axis
        for one in dimensions
        if one.kind == "latitude" or (not one.kind and LATITUDE.fullmatch(one.name))
    }


def _grids_of(iteration: Iteration, *, in_slabs: bool) -> list[Sequence[Box]]:
    """Return the boxes of the domain. A histogram has none, and one grid in each box."""
    domain = iteration.boxes[0].domain
    if domain is None:
        return [[box] for box in iteration.boxes]
    return [make_slabs(domain) if in_slabs else make_tiles(domain, WHOLE)]


def _samples(
    iteration: Iteration, boxes: Iterable[Box], chain: Sequence[Transform], pipeline: Pipeline
) -> Iterator[Sample]:
    records = chains.offered_records(chain, iteration.offers())
    for box in boxes:
        (frame,) = iteration.read([box], records)
        if not isinstance(frame, Dropped) and isinstance(made := pipeline.sample(frame), Sample):
            yield made


class _Cells:
    """Collects the values at an index of a grid. Those of a slab that is missing stay NaN."""

    def __init__(self, index: Sequence[Array], like: Array) -> None:
        self._index = np.broadcast_arrays(*index)
        self.values = np.full((len(like), *self._index[0].shape), np.nan, like.dtype)

    def add(self, slab: Array, first: int) -> None:
        rows, *others = self._index
        inside = (rows >= first) & (rows < first + slab.shape[1])
        self.values[:, inside] = slab[:, rows[inside] - first, *(one[inside] for one in others)]


class _Reduced:
    """Some cells and the sums of one output."""

    def __init__(
        self, first: Sample, place: int, reading: Reading, declared: CellWeights | None
    ) -> None:
        like, box = first.arrays[TARGET], first.box
        stored = [*like.shape[1:]]
        if box.domain is not None and is_part(box):
            stored[0] = box.domain.shape[-1]
        grid = np.subtract(stored, reading.repeated or 0).tolist()
        spacing = math.ceil((math.prod(grid) / SPREAD_CELLS) ** (1 / len(grid)))
        self.shape = (len(like), *grid)
        self._simulation = place_of(first)[0]
        self._place = place  # among the outputs of the source
        self._first_place = place  # that was read of its simulation
        self._axes = box.axes
        self._lines = [_Cells(line_cells(grid, axis), like) for axis in range(len(grid))]
        self._middle = _Cells(examined_cells(grid), like)
        self._spread = _Cells(np.ix_(*(np.arange(0, n, spacing) for n in grid)), like)
        self._weights = [
            weights_along_axes(one.sizes, reading.repeated, stored) for one in reading.weightings
        ]
        self._sums = np.zeros((len(self._weights), len(like), 3))
        self._totals = [[Drift()] * len(like) for _ in self._weights]
        self._declared = declared
        self._sizes: list[Array | None] = []

    def add(self, slab: Sample) -> None:
        values, box = slab.arrays[TARGET], slab.box
        first = box.spans[box.axes[-1]].low if is_part(box) else 0
        for cells in (*self._lines, self._middle, self._spread):
            cells.add(values, first)
        for sums, (along, *across) in zip(self._sums, self._weights, strict=True):
            vectors = [along[first : first + values.shape[1]], *across]
            sums += [sums_of(channel, vectors) for channel in values]
        if self._declared is not None:
            self._sizes.append(self._declared.of(box, slab.arrays, TARGET).weights)

    @np.errstate(all="ignore")
    def after(self, previous: _Reduced | None, labels: Sequence[str], *, is_next: bool) -> Output:
        """Describe this output, and its change since the previous one."""
        drifts = None
        if previous is not None and previous._simulation == self._simulation:
            drifts = self._drifts(previous)
            self._totals, self._first_place = previous._totals, previous._first_place
        pairs = zip(self._totals, self._sums, strict=True)
        self._totals = [[*map(Drift.after, totals, sums)] for totals, sums in pairs]
        outputs = 1 + self._place - self._first_place
        _, means, squares = (self._sums[0] / self._sums[0, :, :1]).T
        sizes = [own for own in self._sizes if own is not None]
        return Output(
            labels=labels,
            axes=self._axes,
            lines=[cells.values.astype(np.float64) for cells in self._lines],
            middle=self._middle.values[:MAX_CHANNELS].astype(np.float32),
            follows=is_next and drifts is not None,
            drifts=drifts,
            has_drifted=[[one.is_harmful(outputs) for one in own] for own in self._totals],
            has_zero_mean=(means**2 <= ZERO_MEAN**2 * (squares - means**2)).tolist(),
            cells=some_cells(self._spread.values, KEPT_VALUES // len(means)).astype(np.float64),
            simulation=self._simulation,
            sizes=np.concatenate(sizes) if sizes else None,
        )

    def _drifts(self, previous: _Reduced) -> list[list[float | None]]:
        changes = np.subtract(self._spread.values, previous._spread.values, dtype=np.float64)
        changes = changes.reshape(len(changes), -1)
        squared = np.nansum(changes**2, axis=1) / (~np.isnan(changes)).sum(axis=1)
        cells = math.prod(self.shape[1:])

        def ratio(before: Array, now: Array, squared_change: float) -> float | None:
            weight, total, squares = now
            if not math.isclose(weight, before[0], rel_tol=1e-12):  # other cells are valid
                return None
            drift = (total - before[1]) / weight
            return drift_ratio(drift, squared_change, squares / weight, cells)

        pairs = zip(previous._sums, self._sums, strict=True)
        return [[*map(ratio, before, now, squared)] for before, now in pairs]
