"""Measure for how long a simulation computes between its outputs, without its waits for a run."""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

WARM_UP = 2  # outputs, which include the set-up and the compilation of the first solver step


class Pace(NamedTuple):
    """The mean time of one output, and the host that has computed it."""

    compute_s: float
    computed_on: str

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> Pace | None:
        """Invert `pace_fields`. Return None if the fields are absent or malformed."""
        seconds = stored.get("compute_s")
        if not (isinstance(seconds, float) and 0 < seconds < math.inf):
            return None
        return cls(seconds, str(stored.get("computed_on", "")))


def pace_fields(pace: Pace | None) -> dict[str, Any]:
    """Return the fields that a journal event or a file has for a pace."""
    return pace._asdict() if pace else {}


class OutputTimer:
    """Sums the intervals in which a simulation has the control."""

    def __init__(self) -> None:
        self._host = socket.gethostname()
        self._began_at: float | None = time.perf_counter()
        self._outputs = 0
        self._total_s = 0.0

    def start(self) -> None:
        """Note that the simulation goes on."""
        self._began_at = time.perf_counter()

    def stop(self) -> None:
        """Note that it has an output."""
        if self._began_at is None:
            return
        self._outputs += 1
        if self._outputs > WARM_UP:
            self._total_s += time.perf_counter() - self._began_at
        self._began_at = None

    def next[T](self, outputs: Iterator[T]) -> T | None:
        """Compute the next output of an iterator, or return None at its end."""
        self.start()
        output = next(outputs, None)
        if output is not None:
            self.stop()
        return output

    def pace(self) -> Pace | None:
        """Return the mean so far, or None during the warm-up."""
        if self._outputs <= WARM_UP:
            return None
        return Pace(self._total_s / (self._outputs - WARM_UP), self._host)
