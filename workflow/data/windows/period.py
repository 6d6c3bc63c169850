"""Decide whether two outputs are one step apart."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from workflow.data.contract.comparison import TIME_TOLERANCE as TIME_TOLERANCE
from workflow.data.types import Frame, Member

log = logging.getLogger(__name__)

ANY_INTERVAL = 1.0  # the tolerance within which all positive times are equal
INTERVAL = "interval_s"  # the parameter that holds the time from one frame to the next


class Instant(NamedTuple):
    """The iteration number and time of an output, or the difference between two."""

    iteration: int
    time_s: float

    def since(self, earlier: Instant) -> Instant:
        return Instant(self.iteration - earlier.iteration, self.time_s - earlier.time_s)

    def __str__(self) -> str:
        return f"{self.time_s:g} s or {self.iteration} iterations"

    def matches(self, other: Instant | None) -> bool:
        """Return whether two intervals are equal in iterations or in time."""
        if other is None:
            return False
        same_time = math.isclose(self.time_s, other.time_s, rel_tol=TIME_TOLERANCE)
        return self.iteration == other.iteration or (self.time_s > 0 and same_time)


def own_iteration(member: Member) -> int:
    """Return a frame's iteration number in its member's output, or else its position there."""
    return member.step if member.iteration is None else member.iteration


def instant_of(frame: Frame) -> Instant:
    """Place a frame in its simulation's own time."""
    iteration = frame.iteration if frame.member is None else own_iteration(frame.member)
    return Instant(int(iteration), float(frame.time_s) if math.isfinite(frame.time_s) else 0.0)


@dataclass(frozen=True)
class OutputPeriod:
    """Infers the interval between outputs: the shortest one that occurred twice in a row.

    A single interval could span a lost output, so it counts only if it is one iteration.
    """

    period: Instant | None = None
    confirmed: Instant | None = None
    last: Instant | None = None
    interval: Instant | None = None  # that led to `last`
    warns: bool = True  # when the interval shrinks

    def after(self, now: Instant) -> OutputPeriod:
        """Return the estimate that includes another output."""
        if self.last is None or now.iteration < self.last.iteration:
            return replace(self, last=now, interval=None)
        if now.iteration == self.last.iteration:
            return self
        interval = now.since(self.last)
        known = self.confirmed
        if interval.matches(self.interval) and not interval.matches(known):
            if self.warns and known is not None and interval.iteration < known.iteration:
                log.warning(
                    "Outputs are now %d iterations apart, but earlier time windows used %d. Set "
                    "the transform's 'period' to train on one interval only.",
                    interval.iteration,
                    known.iteration,
                )
            known = min(interval, known or interval)
        period = known or (interval if interval.iteration == 1 else None)
        return OutputPeriod(period, known, now, interval, self.warns)


@dataclass(frozen=True, kw_only=True)
class ModelStep:
    """The interval between the outputs that a model is trained on, for all members and boxes.

    Intervals are compared in time, or in iterations if the time does not advance. The step is the
    first interval that occurs twice in a row. Until then, a single interval could span a spin-up
    or a lost output, so it is used only if it was asked for or is one step of the solver.

    Attributes:
        period: The required number of iterations, if any.
        interval_s: The required time, if any.
        tolerance: Relative difference up to which times are equal; None ignores the time.
        known: The step so far.
        confirmed: Whether `known` is final.
    """

    period: int | None = None
    interval_s: float | None = None
    tolerance: float | None = TIME_TOLERANCE
    known: Instant | None = None
    confirmed: bool = False

    def same(self, interval: Instant, other: Instant | None) -> bool:
        """Return whether two intervals are equal."""
        if other is None:
            return False
        if self.tolerance is None or not (interval.time_s or other.time_s):
            return interval.iteration == other.iteration
        if self.tolerance == ANY_INTERVAL:
            return interval.time_s > 0 and other.time_s > 0
        return math.isclose(interval.time_s, other.time_s, rel_tol=self.tolerance)

    def matches(self, interval: Instant) -> bool:
        """Return whether an interval is one step."""
        return self._allows(interval) and self.same(interval, self.known)

    def count(self, interval: Instant) -> int:
        """Return how many steps an interval spans, or 0 if that is no whole number."""
        step = self.known or Instant(self.period or 0, 0.0)
        if self.tolerance is not None and step.time_s:
            ratio = interval.time_s / step.time_s
            steps = round(ratio)
            return steps if abs(ratio - steps) <= min(0.25, self.tolerance * steps) else 0
        whole = step.iteration > 0 and not interval.iteration % step.iteration
        return max(0, interval.iteration // step.iteration) if whole else 0

    def following(self, interval: Instant | None) -> Instant | None:
        """Return one step of a source whose last interval is given, or None if it has no such step.

        Its solver may have another time step than that of the training data.
        """
        if interval and self.matches(interval):
            return interval
        step = self.known
        if not (step and step.time_s and interval and interval.time_s > 0 and self.tolerance):
            return step
        iterations = interval.iteration * step.time_s / interval.time_s
        whole = math.isclose(iterations, round(iterations), rel_tol=self.tolerance)
        return Instant(round(iterations), step.time_s) if whole else None

    def after(self, interval: Instant, before: Instant | None, dt_s: float) -> ModelStep:
        """Return the estimate after another interval, given the one before it and the time step."""
        if self.confirmed or not self._allows(interval):
            return self
        if self.same(interval, before):
            known = self.known if self.same(interval, self.known) else interval
            return replace(self, known=known, confirmed=True)
        one_step = interval.iteration == 1 and (
            not interval.time_s or self.same(interval, Instant(1, dt_s))
        )
        takes_any = self.tolerance == ANY_INTERVAL and interval.time_s > 0
        asked = self.period or self.interval_s or takes_any
        return self.assuming(interval) if asked or one_step else self

    def assuming(self, interval: Instant) -> ModelStep:
        """Return the estimate that uses an interval until another one repeats."""
        return replace(self, known=interval) if not self.known and self._allows(interval) else self

    def fixed(self, known: Instant) -> ModelStep:
        """Return the rule of a trained model, whose source may have another solver time step."""
        return replace(self, period=None, interval_s=None, known=known, confirmed=True)

    def _allows(self, interval: Instant) -> bool:
        wanted = Instant(interval.iteration, self.interval_s or interval.time_s)
        by_iteration = interval.iteration > 0 and self.period in (None, interval.iteration)
        return by_iteration and self.same(interval, wanted)
