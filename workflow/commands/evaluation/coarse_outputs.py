"""Read the outputs of a coarse solver, and keep those of the test data, before any transform."""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace

from workflow.commands.evaluation.coarse_preparation import unusable
from workflow.data.contract import DataContract
from workflow.data.protocols import Transform
from workflow.data.types import Dropped, Frame, Member
from workflow.errors import DataError
from workflow.ingest import chain as chains
from workflow.ingest.local.offline import Iteration, each_frame
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.unseen_data import Simulation

Output = Sequence[Frame]  # its boxes


class CoarseSeries:
    """One series, which may hold an ensemble. It is read only as far as it is needed.

    Args:
        simulation: The series.
        chain: The model's transforms.
        contract: The model's, of which the grid and the time step do not apply.
    """

    def __init__(
        self, simulation: Simulation, chain: Sequence[Transform], contract: DataContract
    ) -> None:
        self.path = simulation.path
        self.report = simulation.report
        self._iterations = simulation.iterations
        self._needed = chains.required_records(chain)
        any_grid = replace(contract, dimensions={}, fixed_spacing=False, interval=None)
        self._pipeline = Pipeline(chain, seed=0, contract=any_grid, where=self.path)
        self._outputs = self._read()
        self._waiting = defaultdict[int | None, deque[Output]](deque)  # by member

    def outputs_of(self, member: Member | None) -> Iterator[Output]:
        """Yield the outputs of a member, or of the only simulation."""
        waiting = self._waiting[_index(member)]
        while True:
            while not waiting:
                if (found := next(self._outputs, None)) is None:
                    return
                self._waiting[_index(found[0].member)].append(found)
            yield waiting.popleft()

    def close(self) -> None:
        self._iterations.close()

    def _read(self) -> Iterator[Output]:
        has_output = False
        for _, boxes in itertools.groupby(each_frame(self._iterations), lambda f: f.key.iteration):
            has_output = True
            yield [*map(self._admitted, boxes)]
        if not has_output:
            has = ", ".join(sorted(self.report.records)) or "none"
            needed = ", ".join(self._needed)
            raise DataError(
                f"{self.path} needs the fields {needed} in every output, but has {has}."
            )

    def _admitted(self, read: Frame | Dropped) -> Frame:
        frame = self._pipeline.admit(read)
        if isinstance(frame, Dropped):
            raise unusable(frame, self.path)
        return frame


class TrueOutputs:
    """The outputs of the test data, from when they are read until they are scored."""

    def __init__(self) -> None:
        self._kept = defaultdict[int | None, list[Output]](list)  # by member

    def watching(self, simulations: Iterable[Simulation]) -> Iterator[Simulation]:
        """Yield the same series, which must be read one after the other."""
        for simulation in simulations:
            self._kept.clear()
            yield replace(simulation, iterations=self._noted(simulation.iterations))

    def until(self, member: Member | None, time_s: float) -> list[Output]:
        """Return the kept outputs of a member up to a time, and forget all before the last."""
        kept = self._kept[_index(member)]
        outputs = [output for output in kept if output[0].time_s <= time_s]
        del kept[: len(outputs) - 1]
        return outputs

    def _noted(self, iterations: Generator[Iteration | None]) -> Generator[Iteration | None]:
        with closing(iterations):
            for iteration in iterations:
                read = iteration.frames_with_data() if iteration else []
                if frames := [frame for frame in read if isinstance(frame, Frame)]:
                    self._kept[_index(frames[0].member)].append(frames)
                yield iteration


def _index(member: Member | None) -> int | None:
    return member.index if member else None
