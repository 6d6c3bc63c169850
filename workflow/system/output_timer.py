"""Measure for how long a simulation computes between its outputs, without its waits for a run.

A solver may compute several outputs at once, and then hand them over one by one. Each such chunk
begins with a *spike*, an output that takes much longer than the one before it. If spikes recur, the
mean is taken from the first to the last, and so over whole chunks. Otherwise they are set-up.
"""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import psutil

WARM_UP = 2  # outputs, which include the set-up and the compilation of the first solver step
SPIKE = 10  # times the duration of the previous output
RECURRING = 1 / 3  # of the outputs lie between the first and the last spike


class Pace(NamedTuple):
    """What a simulation takes for one output.

    Attributes:
        compute_s: The mean wall time.
        computed_on: The host.
        core_wait_s: The part of that time in which it waited for a core; None if unknown.
        set_up_s: The time that the mean leaves out, divided by the number of outputs.
    """

    compute_s: float
    computed_on: str
    core_wait_s: float | None = None
    set_up_s: float = 0.0

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> Pace | None:
        """Invert `pace_fields`. Return None if the fields are absent or malformed."""
        if not (seconds := _duration(stored.get("compute_s"))):
            return None
        host = str(stored.get("computed_on", ""))
        set_up_s = _duration(stored.get("set_up_s")) or 0.0
        return cls(seconds, host, _duration(stored.get("core_wait_s")), set_up_s)


def _duration(value: object) -> float | None:
    return value if isinstance(value, float) and 0 <= value < math.inf else None


def pace_fields(pace: Pace | None) -> dict[str, Any]:
    """Return the fields that a journal event or a file has for a pace."""
    return pace._asdict() if pace else {}


def core_wait_s(thread: str = "thread-self") -> float:
    """Return for how long a thread in /proc has been ready to run, but has had no core.

    Sleeping and waiting for a GPU do not count. The result is NaN if the kernel does not tell.
    """
    try:
        with open(f"/proc/{thread}/schedstat", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) / 1e9
    except OSError:
        return math.nan


def process_age_s() -> float:
    """Return the time since this process began, or 0 if /proc does not show it."""
    try:
        return time.time() - psutil.Process().create_time()
    except psutil.Error:
        return 0.0


class _Sum(NamedTuple):
    outputs: int = 0
    wall_s: float = 0.0
    core_wait_s: float = 0.0

    def plus(self, other: _Sum) -> _Sum:
        return _Sum(self[0] + other[0], self[1] + other[1], self[2] + other[2])

    def minus(self, other: _Sum) -> _Sum:
        return _Sum(self[0] - other[0], self[1] - other[1], self[2] - other[2])


class OutputTimer:
    """Sums the intervals in which a simulation has the control, after `set_up_s` before them."""

    def __init__(self, set_up_s: float = 0.0) -> None:
        self._host = socket.gethostname()
        self._outputs = 0
        self._total_s = set_up_s  # without waits for a core
        self._previous_s = 0.0
        self._warm = self._spikes = _Sum()  # after the warm-up
        self._before_first = self._before_last = _Sum()  # `_warm` before these spikes
        self.start()

    def start(self) -> None:
        """Note that the simulation goes on."""
        self._waited_s = core_wait_s()
        self._began_at: float | None = time.perf_counter()

    def stop(self) -> None:
        """Note that it has an output."""
        if self._began_at is None:
            return
        wall_s = time.perf_counter() - self._began_at
        waited_s = min(core_wait_s() - self._waited_s, wall_s)
        self._began_at = None
        self._outputs += 1
        self._total_s += wall_s - (_duration(waited_s) or 0.0)
        if self._outputs > WARM_UP:
            self._add(_Sum(1, wall_s, waited_s))
        self._previous_s = wall_s

    def _add(self, output: _Sum) -> None:
        is_noise = output.wall_s < self._spikes.wall_s / max(1, self._spikes.outputs) / SPIKE
        if output.wall_s > SPIKE * self._previous_s and not is_noise:
            if output.wall_s > SPIKE * self._spikes.wall_s:  # any earlier spikes were noise
                self._before_first, self._spikes = self._warm, _Sum()
            self._before_last = self._warm
            self._spikes = self._spikes.plus(output)
        self._warm = self._warm.plus(output)

    def next[T](self, outputs: Iterator[T]) -> T | None:
        """Compute the next output of an iterator, or return None at its end."""
        self.start()
        output = next(outputs, None)
        if output is not None:
            self.stop()
        return output

    def pace(self) -> Pace | None:
        """Return the mean so far, or None during the warm-up."""
        timed = self._before_last.minus(self._before_first)
        if timed.outputs < RECURRING * self._warm.outputs:
            timed = self._warm.minus(self._spikes)
        if not timed.outputs:
            return None
        compute_s = timed.wall_s / timed.outputs
        waited_s = _duration(timed.core_wait_s / timed.outputs)
        set_up_s = self._total_s / self._outputs - compute_s + (waited_s or 0.0)
        return Pace(compute_s, self._host, waited_s, max(0.0, set_up_s))
