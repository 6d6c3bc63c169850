"""Infer the interval between a simulation's outputs, which is the exposure of its spectra."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workflow.data.abilities.source_abilities import member_of
from workflow.data.abilities.transform_abilities import HasDetector, supports
from workflow.data.protocols import Arrival, Transform
from workflow.data.types import Dropped, Frame
from workflow.data.windows import Instant, OutputPeriod
from workflow.data.windows.period import own_iteration
from workflow.ingest import chain as chains


class OutputIntervals:
    """Follows all iterations of one stream, if a chain has spectra or remembers earlier ones."""

    def __init__(self, chain: Sequence[Transform]) -> None:
        self._stages: list[Transform] = [stage for stage in chain if supports(stage, HasDetector)]
        if not self._stages and chains.history_length(chain):
            self._stages = [*chain]
        self._periods: dict[int, OutputPeriod] = {}  # by member, or -1
        self.latest: Instant | None = None  # the interval before the iteration last noted

    def note(self, arrival: Arrival) -> None:
        """Take in the next iteration."""
        self.latest = None
        if not (self._stages and chains.offered_records(self._stages, arrival.offers())):
            return
        index, number = -1, arrival.iteration
        if (member := member_of(arrival)) is not None:
            index, number = member.index, own_iteration(member)
        period = self._periods.get(index, OutputPeriod(warns=False))
        self._periods[index] = period = period.after(Instant(number, arrival.time_s))
        self.latest = period.confirmed

    def stamp(self, frames: list[Frame | Dropped]) -> list[Frame | Dropped]:
        """Give the frames of that iteration their `interval`."""
        if self.latest is None:
            return frames
        return [replace(f, interval=self.latest) if isinstance(f, Frame) else f for f in frames]
