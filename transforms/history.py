"""Collect the recent history of each box, as input for a temporal encoder."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from workflow.data.plugins import MAX_SIZE, at_most
from workflow.data.types import Array, Frame
from workflow.data.windows import Instant, OutputPeriod
from workflow.data.windows.period import own_iteration
from workflow.errors import ConfigError

Past = deque[tuple[int, Array]]  # iteration, values; oldest first


@dataclass(frozen=True, kw_only=True)
class History:
    """Stack an array's values from the latest outputs of a box, newest last.

    The history is kept by the actor that reads the box. At the start, or after a gap caused by a
    reassigned box or a lost output, it is padded with the oldest available values.

    Attributes:
        of: Name of an array (length,) from an earlier transform.
        length: Length of that array.
        steps: Number of outputs, including the current one; at least 2.
        name: Name of the output array, (steps, length).
        period: Solver steps between outputs. By default the shortest interval of any box, until
            another one repeats. A gap right after the stream's first output is then noticed late.
    """

    of: str
    length: int
    steps: int
    name: str = "history"
    period: int | None = None
    _periods: dict[str, tuple[OutputPeriod, int | None]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _past: dict[tuple[str, int], Past] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "length", "steps")
        if self.period is not None and self.period < 1:
            raise ConfigError(f"History.period must be at least 1, got {self.period}.")
        if self.length < 1 or self.steps < 2:
            raise ConfigError(
                f"History requires length >= 1 and steps >= 2, got {self.length} and {self.steps}."
            )

    def needs(self) -> tuple[str, ...]:
        return ()

    def takes(self) -> Mapping[str, tuple[int, ...]]:
        return {self.of: (self.length,)}

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {self.name: (self.steps, self.length)}

    def remembers(self) -> int:
        return self.steps - 1

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        now = frame.arrays[self.of]
        number = own_iteration(frame.member) if frame.member else frame.iteration
        period = self.period or self._infer_period(frame.stream, number)
        past = self._past.setdefault((frame.stream, frame.box.index), deque(maxlen=self.steps))
        if past and number - past[-1][0] != period:
            past.clear()
        past.append((number, np.array(now)))
        while len(past) > 1 and past[1][0] - past[0][0] != period:
            past.popleft()  # it was accepted before the period was known
        known = [values for _, values in past]
        history = np.stack([known[0]] * (self.steps - len(known)) + known)
        return dataclasses.replace(frame, arrays={**frame.arrays, self.name: history})

    def _infer_period(self, stream: str, number: int) -> int | None:
        inferred, period = self._periods.get(stream, (OutputPeriod(), None))
        inferred = inferred.after(Instant(number, 0.0))
        if inferred.confirmed:
            period = inferred.confirmed.iteration
        elif inferred.interval:
            period = min(inferred.interval.iteration, period or inferred.interval.iteration)
        self._periods[stream] = inferred, period
        return period
