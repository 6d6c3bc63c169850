"""Give each output an iteration number, a time and, if there are trajectories, a member."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from workflow.data.types import Member
from workflow.scoring.holdout import holds_out_trajectory
from workflow.streams.layouts.output_count import OutputCount
from workflow.streams.openpmd.step import StreamWarnings

if TYPE_CHECKING:
    from workflow.streams.layouts.outputs import Output
    from workflow.streams.openpmd.iteration import Iteration

MAX_LISTED = 10_000  # outputs of a source, from which the samples of later ones are estimated


@dataclass(frozen=True, kw_only=True)
class Position:
    """Where an output is in its source.

    Attributes:
        count: The number of earlier outputs of all trajectories.
        ordinal: The number of earlier outputs of its own trajectory.
        number: The step according to the name of its file, if that gives one.
        member: The index of its trajectory, if there are several.
        running: The trajectories that have begun and may continue.
    """

    count: int
    ordinal: int
    number: int | None = None
    member: int | None = None
    running: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Stamp:
    """The values that frames get as `iteration`, `time_s`, `dt_s`, `member` and `date`."""

    iteration: int
    time_s: float
    dt_s: float
    member: Member | None
    date: str = ""

    @classmethod
    def of(cls, read: Iteration) -> Stamp:
        return cls(iteration=read.iteration, time_s=read.time_s, dt_s=read.dt_s, member=read.member)


class ListedOutput(NamedTuple):
    """What decides how many samples an output gives, apart from its values."""

    stamp: Stamp
    records: tuple[str, ...]
    boxes: int
    empty_species: Mapping[int, frozenset[str]] = {}  # by box, for those that have any

    @classmethod
    def of(cls, read: Iteration) -> ListedOutput:
        empty = {box.index: box.empty_species for box in read.boxes if box.empty_species}
        return cls(Stamp.of(read), read.offers(), len(read.boxes), empty)


@dataclass
class _Track:
    step: int
    time_s: float
    date: str
    dt_s: float = 1.0
    restarts: int = 0


class Numbering:
    """Stamps the outputs of one source, which must be given in order.

    Where Billow counts the outputs, one that a restart repeats keeps its number. After any other
    restart the count skips one, so that no time window spans it. All times count from one date.

    Args:
        validate_every: One in this many trajectories is held out.
        live: Readers may join late, so numbers must not depend on earlier outputs.
        strided: Hold out the second of each group.
        is_dated: False for a model that knows no dates. Each trajectory then keeps its first.
    """

    def __init__(
        self,
        notices: StreamWarnings,
        *,
        validate_every: int,
        live: bool,
        strided: bool = False,
        is_dated: bool = True,
    ) -> None:
        self._strided = strided
        self._notices = notices
        self._every, self._live = validate_every, live
        self._tracks: dict[int | None, _Track] = {}
        self._is_dated = is_dated
        self._date = ""
        self._count = OutputCount()

    def stamp(self, output: Output, at: Position) -> Stamp:
        """Raise DataError if the step or the time is missing or invalid."""
        layout, own, time_s = output.layout, output.step(), output.time_s()
        if (layout.step and own is None) or (layout.time and time_s is None):
            self._notices.warn(
                "interval",
                f"the data lacks '{layout.step if layout.step and own is None else layout.time}', "
                f"so outputs are taken to be {layout.step_interval or 1} steps apart",
            )
        own = at.number if own is None else own
        step = at.ordinal * (layout.step_interval or 1) if own is None else own
        if time_s is None:
            time_s = at.ordinal * layout.time_interval if layout.time_interval else float(step)
        if self._is_dated:
            self._date = self._date or (output.date() and (layout.since or output.date()))
        track = self._tracks.get(at.member)
        date = self._date or (output.date() if track is None else track.date)
        time_s += output.seconds_after(date)
        if track is None:
            self._tracks = {m: t for m, t in self._tracks.items() if m in at.running}
            track = self._tracks[at.member] = _Track(step, time_s, date)
        elif step > track.step and time_s > track.time_s:
            track.dt_s = (time_s - track.time_s) / (step - track.step)
        elif step <= track.step or time_s < track.time_s or layout.time:
            track.restarts += not self._live
        track.step, track.time_s = step, time_s
        stamp = partial(Stamp, time_s=time_s, dt_s=track.dt_s, date=self._date)
        if at.member is None:
            if own is None and not self._live and (layout.time or "time" in layout.placeholders):
                step = self._count.number(output, at.ordinal, time_s) * (layout.step_interval or 1)
            return stamp(iteration=step, member=None)
        index = at.member % self._every if self._strided else at.member
        member = Member(
            index=at.member,
            step=at.ordinal + track.restarts,
            held_out=holds_out_trajectory(index, self._every),
            running=at.running,
            iteration=step,
        )
        return stamp(iteration=at.count, member=member)
