"""Read the outputs of a coarse solver as the model's channels, each on its whole domain."""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from transforms.fields import NextStep
from workflow.data.contract import DataContract
from workflow.data.protocols import Transform
from workflow.data.types import Array, Box, Domain, Dropped, Frame
from workflow.data.windows.tracks import NOW
from workflow.errors import DataError
from workflow.ingest import chain as chains
from workflow.ingest.local.offline import each_frame
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.unseen_data import Simulation
from workflow.scoring.cost import describe_grid

UNSTATED = 1.0  # the cell size of data that states none


class CoarseOutput(NamedTuple):
    """The predicted fields (channels, *grid) at one time."""

    time_s: float
    values: Array
    domain: Domain | None

    def fine_grid(self, box: Box, where: object) -> tuple[int, ...]:
        """Return the grid of a box's domain. Raise DataError unless this output can give it."""
        own, fine = self.values.shape[1:], _domain_grid(box)
        if len(own) != len(fine) or np.greater(own, fine).any():
            raise DataError(
                f"{where} has {describe_grid(own)}, but the test data has "
                f"{describe_grid(fine)}. It needs the same axes, none of them finer."
            )
        if self.domain and box.domain:
            _check_domain(self.domain, box.domain, where)
        return fine


def _check_domain(coarse: Domain, fine: Domain, where: object) -> None:
    """Its ends may differ by a coarse cell, as values lie at the centres or edges of cells."""
    for own, true in zip(coarse.dimensions(), fine.dimensions(), strict=False):
        if own.spacing is None or true.spacing is None or UNSTATED in (own.spacing, true.spacing):
            continue
        own_low, true_low = own.origin or 0.0, true.origin or 0.0
        own_high, true_high = own_low + own.size * own.spacing, true_low + true.size * true.spacing
        if max(abs(own_low - true_low), abs(own_high - true_high)) > abs(own.spacing):
            raise DataError(
                f"{where} covers {own.axis} from {own_low:g} to {own_high:g}, but the test data "
                f"from {true_low:g} to {true_high:g}. Both need the same domain."
            )


class CoarseSeries:
    """One series, which may hold an ensemble. It is read only as far as it is needed.

    Args:
        simulation: The series.
        chain: The model's transforms. Those up to `window` are applied.
        window: Its `NextStep`.
        contract: The model's, of which the grid and the time step do not apply.
        seed: Of the transforms.
    """

    def __init__(
        self,
        simulation: Simulation,
        chain: Sequence[Transform],
        window: NextStep,
        contract: DataContract,
        seed: int,
    ) -> None:
        self.path = simulation.path
        self.report = simulation.report
        self._iterations = simulation.iterations
        self._window = window
        self._seed = seed
        any_grid = replace(contract, dimensions={}, fixed_spacing=False, interval=None)
        self._pipeline = Pipeline(chain, seed=seed, contract=any_grid, where=self.path)
        self._outputs = self._read()
        self._waiting = defaultdict[int | None, deque[CoarseOutput]](deque)  # by member

    def outputs_of(self, member: int | None) -> Iterator[CoarseOutput]:
        """Yield the outputs of a member, or of the only simulation."""
        waiting = self._waiting[member]
        while True:
            while not waiting:
                if (found := next(self._outputs, None)) is None:
                    return
                self._waiting[found[0]].append(found[1])
            yield waiting.popleft()

    def close(self) -> None:
        self._iterations.close()

    def _read(self) -> Iterator[tuple[int | None, CoarseOutput]]:
        has_output = False
        for _, boxes in itertools.groupby(each_frame(self._iterations), lambda f: f.key.iteration):
            frames = [*map(self._stacked, boxes)]
            first = frames[0]
            values = np.full((len(first.arrays[NOW]), *_domain_grid(first.box)), np.nan)
            for frame in frames:
                values[cells_of(frame.box)] = frame.arrays[NOW]
            member = first.member.index if first.member else None
            has_output = True
            yield member, CoarseOutput(first.time_s, values, first.box.domain)
        if not has_output:
            raise self._lacks_fields()

    def _stacked(self, read: Frame | Dropped) -> Frame:
        """Return a frame with only the predicted fields, as one array."""
        frame = self._pipeline.admit(read)
        if isinstance(frame, Frame):
            prepared = chains.prepare(self._pipeline.stages(frame), frame, seed=self._seed)
            assert isinstance(prepared, Frame | Dropped), "the chain has a time window"
            frame = self._window.inspect(prepared) if isinstance(prepared, Frame) else prepared
        if isinstance(frame, Dropped):
            raise DataError(
                f"{self.path}: output {frame.key.iteration} is unusable: {frame.reason}"
            )
        if NOW not in (stacked := self._window.stack(frame)):
            raise self._lacks_fields()
        return replace(frame, arrays={NOW: stacked[NOW]})

    def _lacks_fields(self) -> DataError:
        has = ", ".join(sorted(self.report.records)) or "none"
        needed = ", ".join(self._window.records)
        return DataError(f"{self.path} needs the fields {needed} in every output, but has {has}.")


def cells_of(box: Box) -> Any:
    """Return the index of a box in the array (channels, *grid) of its domain."""
    if box.domain is None:
        return ...
    spans = (box.spans[axis] for axis in reversed(box.axes))
    return (..., *(slice(span.low, span.high) for span in spans))


def _domain_grid(box: Box) -> tuple[int, ...]:
    return (box.domain.shape if box.domain else box.extent)[::-1]
