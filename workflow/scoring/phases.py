"""The early, middle and late third of a simulation, whose length is not known in advance."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array, Member, Sample
from workflow.system.plural import counted

PHASES = ("early", "middle", "late")
KEY = "time_spans"  # in a checkpoint's validation state


class Phase(NamedTuple):
    """A third of a simulation's time."""

    name: str
    start_s: float
    end_s: float


class TimeSpans:
    """The first and the last time so far of each simulation that may have validation samples.

    Attributes:
        has_ended: Returns whether all outputs were added. Until then, a running member has no
            phases, since its thirds would not be those of the finished ones.
    """

    def __init__(self) -> None:
        self.has_ended: Callable[[], bool] = lambda: True
        self._spans: dict[str, tuple[float, float]] = {}
        self._running: tuple[int, ...] = ()
        self._has_start = True

    def add(self, stream: str, member: Member | None, time_s: float) -> None:
        """Take the next output, whether or not it gives a sample."""
        if member is not None:
            self._running = member.running or (member.index,)
        if math.isfinite(time_s) and (member is None or member.held_out):
            name = _simulation(stream, member)
            first, last = self._spans.get(name, (time_s, time_s))
            self._spans[name] = min(first, time_s), max(last, time_s)

    def phase_of(self, sample: Sample) -> Phase | None:
        """Return the third that contains a sample's time, if it is known."""
        first, last = self._spans.get(_simulation(sample.stream, sample.member), (0.0, 0.0))
        if not (self._has_start and first < last and first <= sample.time_s <= last):
            return None
        if sample.member and sample.member.index in self._running and not self.has_ended():
            return None
        index = min(2, int(3 * (sample.time_s - first) / (last - first)))
        third = (last - first) / 3
        return Phase(PHASES[index], first + index * third, first + (index + 1) * third)

    def state(self) -> dict[str, Array]:
        """Return JSON bytes under `KEY`, or nothing if the first outputs were missed."""
        text = json.dumps({"spans": self._spans, "running": self._running}, default=float)
        return {KEY: np.frombuffer(text.encode(), np.uint8)} if self._has_start else {}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state. A run that began without recording its times has no phases."""
        self._has_start = KEY in state
        if self._has_start:
            saved = json.loads(np.asarray(state[KEY]).tobytes())
            self._spans = {name: (first, last) for name, (first, last) in saved["spans"].items()}
            self._running = tuple(saved["running"])


def weak_phases(scores: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each third of the time in which a model loses to persistence."""
    sentences = []
    for name in PHASES:
        with suppress(KeyError, TypeError, ValueError, OverflowError):  # no samples, or damaged
            phase = scores["phases"][name]
            if "persistence" not in phase["beaten_by"]:
                continue
            own, other = float(phase["value"]), float(phase["baselines"]["persistence"])
            of = "each simulation"
            if phase["time_s"]:
                start, end = phase["time_s"]
                is_readable = abs(start) < 10 * (end - start)  # seconds since a far date are not
                of = f"the time ({start:g} to {end:g})" if is_readable else "the time"
            sentences.append(
                f"The model LOSES to persistence in the {name} third of {of}: {own:.3g} against "
                f"{other:.3g} on {counted(int(phase['samples']), 'sample')}."
            )
    return sentences


def _simulation(stream: str, member: Member | None) -> str:
    name = stream.partition("#")[0]  # its restarts continue it
    return name if member is None else f"{name}/{member.index}"
