"""Count the outputs of a simulation that has times but no step numbers."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from workflow.streams.layouts.outputs import Output  # loads pydantic

SAME_TIME = 1e-3  # of the interval


class OutputCount:
    """Gives an output that a restart repeats its earlier number, so that it is used only once.

    A clock that returns to its start with other values has been reset, and its outputs are new.
    """

    def __init__(self) -> None:
        self._times = array("d")  # increasing
        self._numbers = array("q")
        self._first_values = b""
        self._previous_s = 0.0
        self._offset = 0  # of the numbers of new outputs from their ordinals

    def number(self, output: Output, ordinal: int, time_s: float) -> int:
        """Return the number of the next output, which has `ordinal` earlier ones."""
        place = self._place_of(time_s)
        previous_s, self._previous_s = self._previous_s, time_s
        begins_file = output.outputs.has_time and not output.index["time"]
        if time_s == previous_s and not begins_file:  # as coarsely rounded times are
            place = None
        if place == 0 and output.glimpse() != self._first_values:
            del self._times[:], self._numbers[:]
        elif place is not None:
            self._offset -= 1
            return self._numbers[place]
        if ordinal and time_s <= previous_s:
            self._offset += 1
        if not self._times:
            self._first_values = output.glimpse()
        if not self._times or time_s > self._times[-1]:
            self._times.append(time_s)
            self._numbers.append(ordinal + self._offset)
        return ordinal + self._offset

    def _place_of(self, time_s: float) -> int | None:
        times = self._times
        if len(times) < 2 or time_s > self._previous_s >= times[-1]:
            return None
        after = min(max(1, bisect_left(times, time_s)), len(times) - 1)
        slack = SAME_TIME * (times[after] - times[after - 1])
        return next((i for i in (after - 1, after) if abs(times[i] - time_s) <= slack), None)
