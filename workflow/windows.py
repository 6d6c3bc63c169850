"""Time windows: the latest outputs of each box, as long as they are evenly spaced.

Outputs of an ensemble member are numbered, so their gaps are known. Other sources give only an
iteration number and a time, from which `OutputPeriod` infers the spacing.
"""

from __future__ import annotations

import copy
import json
import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from workflow import stored
from workflow.errors import CheckpointError
from workflow.types import Array, Box, Frame

log = logging.getLogger(__name__)

FORMAT = 1
NOW, GIVEN = "window:now", "window:given"  # arrays of a frame that was stacked for its window
NO_WINDOW = "no time window"  # starts the drop reasons that are no fault
FILLING = f"{NO_WINDOW}: too few consecutive outputs precede it"
HELD_OUT = f"{NO_WINDOW}: its input is held out"
GAP = (
    "it does not follow the previous output at the usual interval; if no output is missing, set "
    "the transform's 'period' to the number of iterations between outputs"
)
TIME_TOLERANCE = 0.02  # relative; adaptive time steps meet their output times only roughly


class Instant(NamedTuple):
    """The iteration number and time of an output, or the difference between two."""

    iteration: int
    time_s: float

    def since(self, earlier: Instant) -> Instant:
        return Instant(self.iteration - earlier.iteration, self.time_s - earlier.time_s)

    def matches(self, other: Instant | None) -> bool:
        """Return whether two intervals are equal in iterations or in time."""
        if other is None:
            return False
        same_time = math.isclose(self.time_s, other.time_s, rel_tol=TIME_TOLERANCE)
        return self.iteration == other.iteration or (self.time_s > 0 and same_time)

    def multiple_of(self, period: Instant) -> int:
        """Return how many periods this interval spans, or 0 if that is no whole number."""
        by_time = self.time_s / period.time_s if period.time_s > 0 else 0.0
        if by_time > 0.5 and abs(by_time - round(by_time)) <= TIME_TOLERANCE:
            return round(by_time)
        return 0 if self.iteration % period.iteration else self.iteration // period.iteration


@dataclass(frozen=True)
class OutputPeriod:
    """Infers the interval between outputs: the shortest one that occurred twice in a row.

    A single interval could span a lost output, so it counts only if it is one iteration.
    """

    period: Instant | None = None
    confirmed: Instant | None = None
    last: Instant | None = None
    interval: Instant | None = None  # that led to `last`

    def after(self, now: Instant) -> OutputPeriod:
        """Return the estimate that includes another output."""
        if self.last is None or now.iteration < self.last.iteration:
            return replace(self, last=now, interval=None)
        if now.iteration == self.last.iteration:
            return self
        interval, known = now.since(self.last), self.confirmed
        if interval.matches(self.interval) and not interval.matches(known):
            if known is not None and interval.iteration < known.iteration:
                log.warning(
                    "Outputs are now %d iterations apart, but earlier time windows used %d. Set "
                    "the transform's 'period' to train on one interval only.",
                    interval.iteration,
                    known.iteration,
                )
            known = min(interval, known or interval)
        period = known or (interval if interval.iteration == 1 else None)
        return OutputPeriod(period, known, now, interval)


class _Output(NamedTuple):
    at: Instant
    place: list[int]
    held_out: bool
    values: Array


class TimeWindows:
    """Collects windows of `length` outputs, `stride` outputs apart, for each member and box.

    Args:
        period: Iterations between outputs; inferred if None.

    Attributes:
        held_out: Whether the frames now being added are for validation. Such frames appear only in
            windows that end with one.
    """

    def __init__(self, *, length: int, stride: int = 1, period: int | None = None) -> None:
        self.length, self.stride, self._given = length, stride, period
        self.held_out = False
        self._stream = ""
        self._inferred = OutputPeriod()
        self._tracks: dict[tuple[int, int], tuple[_Output, ...]] = {}  # by member (or -1) and box

    @property
    def period(self) -> Instant | None:
        """The interval between outputs, if it is known. Its time is NaN if it was given."""
        return Instant(self._given, math.nan) if self._given else self._inferred.period

    def expect(self, period: Instant) -> None:
        """Start from a known interval between outputs, instead of inferring it first."""
        self._inferred = OutputPeriod(period, period)

    def add(self, frame: Frame, values: Array) -> list[Array] | str:
        """Keep `values`; return the window ending with them, oldest first, or why there is none."""
        key, at, period = self._locate(frame)
        now = _Output(at, _place(frame.box), self.held_out, values)
        track, reason = self._tracks.get(key, ()), FILLING
        if track:
            interval = at.since(track[-1].at)
            if track[-1].place != now.place or track[-1].values.shape != values.shape:
                track, reason = (), "the box has changed its place or size"
            elif not interval.matches(period):
                track, reason = (), GAP if period and frame.member is None else FILLING
        span = (self.length - 1) * self.stride
        self._tracks[key] = (*track, now)[-span:]
        if len(track) < span:
            return reason
        window = (*track, now)[:: self.stride]
        if not now.held_out and any(output.held_out for output in window):
            return HELD_OUT
        return [output.values for output in window]

    def _locate(self, frame: Frame) -> tuple[tuple[int, int], Instant, Instant | None]:
        """Return a frame's track, its position there and the expected interval."""
        if (member := frame.member) is not None:
            if member.running is not None:
                alive = {member.index, *member.running}
                self._tracks = {key: t for key, t in self._tracks.items() if key[0] in alive}
            return (member.index, frame.box.index), Instant(member.step, 0.0), Instant(1, 0.0)
        if frame.stream != self._stream:  # a restarted simulation need not continue the old one
            self._stream, self._tracks = frame.stream, {}
            self._inferred = replace(self._inferred, last=None)
        at, before = Instant(int(frame.iteration), float(frame.time_s)), self._inferred.period
        if self._given is None:
            self._inferred = self._inferred.after(at)
            if before is not None and not before.matches(self.period):
                self._tracks = {key: track[-1:] for key, track in self._tracks.items()}
        return (-1, frame.box.index), at, self.period

    def snapshot(self) -> TimeWindows:
        """Return an independent copy that shares the arrays."""
        other = copy.copy(self)
        other._tracks = dict(self._tracks)
        return other

    def state(self) -> dict[str, Array]:
        """Return "about" (JSON bytes) and "data/<track>" (outputs, ...), without lost tracks."""
        tracks = {k: t for k, t in self._tracks.items() if stored.is_intact(o.values for o in t)}
        about = {
            "format": FORMAT,
            "stream": self._stream,
            "inferred": vars(self._inferred),
            "tracks": [(key, [o[:3] for o in track]) for key, track in tracks.items()],
        }
        data = (stored.stack([o.values for o in track]) for track in tracks.values())
        return {
            "about": np.frombuffer(json.dumps(about).encode(), np.uint8),
            **{f"data/{i}": values for i, values in enumerate(data)},
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state; raise CheckpointError if it is corrupt or of a later format."""
        try:
            about = json.loads(np.asarray(state["about"]).tobytes())
            if about["format"] != FORMAT:
                raise ValueError(f"format {about['format']} needs a later version of Billow")
            self._stream = about["stream"]
            self._inferred = OutputPeriod(
                **{name: at and Instant(*at) for name, at in about["inferred"].items()}
            )
            self._tracks = {
                (member, box): tuple(
                    _Output(Instant(*at), place, held_out, values)
                    for (at, place, held_out), values in zip(track, state[f"data/{i}"], strict=True)
                )
                for i, ((member, box), track) in enumerate(about["tracks"])
            }
        except (KeyError, ValueError, TypeError) as e:
            raise CheckpointError(f"The checkpoint's time windows cannot be read: {e!r}.") from e


def _place(box: Box) -> list[int]:
    """Return a box's corner within the domain, which may be a moving window."""
    first = box.domain.first if box.domain else (0,) * len(box.offset)
    return [int(offset - start) for offset, start in zip(box.offset, first, strict=False)]
