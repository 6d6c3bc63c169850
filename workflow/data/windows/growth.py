"""Recognise the outputs of a simulation that blew up but stayed finite.

Growth alone is no fault, since a physical instability also grows by orders of magnitude. The
amplitude of a field is its largest distance from the middle of its first range. See
docs/input-formats.md#invalid-values for the rules.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from statistics import median_low
from typing import Any, NamedTuple

from workflow.data.types import FieldSummary

FAST = 10.0  # growth in the later half of a simulation
FAR = 2.0**24  # a lead at which all other data is lost in the rounding of float32
CALM = 1.0  # a smaller amplitude may be that of a field at rest, so no jump is measured from it
RISE = 1.1  # a smaller change of the amplitude is not recorded
QUIET = 3  # outputs that establish what is usual
FINISHED = 32  # members that are remembered for comparison


class _Amplitude(NamedTuple):
    """The history of one field of one simulation."""

    centre: float
    iteration: int  # of the latest output
    age: int = 0  # outputs before that one
    rises: tuple[tuple[int, float], ...] = ((0, 0.0),)  # (age, new peak)
    jump: float = 0.0  # the previous amplitude, if it was a jump
    rejected: bool = False

    @property
    def peak(self) -> float:
        return self.rises[-1][1]

    @property
    def settled(self) -> bool:
        return self.age - self.rises[-1][0] >= max(QUIET, self.age // 4)

    def is_fast(self, amplitude: float) -> bool:
        halfway = next(peak for age, peak in reversed(self.rises) if age <= self.age // 2)
        return amplitude > FAST * halfway > 0 and not self.settled


class GrowthMonitor:
    """Follows the amplitude of each field of each simulation. Members have an index from 0."""

    def __init__(self, state: Any = ()) -> None:
        self._fields: dict[tuple[int, str], _Amplitude] = {
            (member, path): _Amplitude(centre, iteration, age, tuple(map(tuple, rises)), *rest)
            for (member, path), (centre, iteration, age, rises, *rest) in state
        }
        self.running: Collection[int] | None = None

    def state(self) -> list[Any]:
        """Return JSON values for the constructor."""
        return [*self._fields.items()]

    def copy(self) -> GrowthMonitor:
        """Return an independent copy."""
        other = GrowthMonitor()
        other._fields = dict(self._fields)
        other.running = self.running
        return other

    def fault(self, member: int, iteration: int, path: str, field: FieldSummary) -> str:
        """Record one box of a field, and return what is wrong with it, or ""."""
        own = self._fields.get((member, path))
        if own is None:
            own = _Amplitude(field.low / 2 + field.high / 2, iteration)
            self._forget_finished(path)
        elif own.iteration != iteration:
            own = own._replace(iteration=iteration, age=own.age + 1)
        amplitude = max(field.high - own.centre, own.centre - field.low)
        fault = ""
        if own.age >= QUIET and amplitude > FAR * max(own.peak, own.jump, CALM) and own.peak:
            self._fields[member, path] = own._replace(jump=amplitude)
            return f"is suddenly over {FAR:.2g} times larger"
        # An output has one rise, to its largest amplitude, in whichever order its boxes come.
        is_rising = own.rises[-1][0] == own.age
        rose = amplitude > (own.peak if is_rising else RISE * own.peak)
        if rose:
            earlier = own.rises[:-1] if is_rising else own.rises
            own = own._replace(rises=(*earlier, (own.age, amplitude)))
        if field.oscillates and (own.rejected or own.is_fast(amplitude)):
            fault = "grows and oscillates from cell to cell"
        elif rose or own.rejected:
            fault = self._compared(member, path, own, amplitude)
        self._fields[member, path] = own._replace(jump=0.0, rejected=bool(fault))
        return fault

    def at_rest(self, member: int) -> set[str]:
        """Return the paths of a member's fields that have had no amplitude so far."""
        fields = self._fields.items()
        return {path for (index, path), own in fields if index == member and not own.peak}

    def _compared(self, member: int, path: str, own: _Amplitude, amplitude: float) -> str:
        """Compare with the members that are about as old, or older, or finished."""
        least_age = own.age - (own.age >= QUIET)
        others = [
            other
            for (index, name), other in self._fields.items()
            if name == path and index != member
            if other.age >= least_age or self._is_finished(index)
        ]
        if not others:
            return ""
        settled = (other.peak for other in others if other.settled and not other.rejected)
        usual = max([median_low(other.peak for other in others), *settled]) or math.inf
        exceptional = 2 * sum(other.is_fast(other.peak) for other in others) <= len(others)
        is_sure = len(others) > 1 or own.rejected or own.is_fast(amplitude)
        if amplitude > FAR * usual and exceptional and is_sure:
            return "grows far beyond that of the other members"
        return ""

    def _is_finished(self, member: int) -> bool:
        return self.running is not None and member not in self.running

    def _forget_finished(self, path: str) -> None:
        finished = [key for key in self._fields if key[1] == path and self._is_finished(key[0])]
        for key in finished[:-FINISHED]:
            del self._fields[key]
