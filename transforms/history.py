"""Collect the recent history of each box, as input for a temporal encoder."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from workflow.errors import ConfigError
from workflow.plugins import MAX_SIZE, at_most
from workflow.types import Array, Frame

Past = deque[tuple[int, Array]]  # iteration, values; oldest first


@dataclass(frozen=True, kw_only=True)
class History:
    """Stack an array's values from the latest iterations of a box, newest last.

    The history is kept by the actor that reads the box. At the start, or after a gap caused by a
    reassigned box or a lost iteration, it is padded with the oldest available values.

    Attributes:
        of: Name of an array (length,) from an earlier stage.
        length: Length of that array.
        steps: Number of iterations, including the current one; at least 2.
        name: Name of the output array, (steps, length).
    """

    of: str
    length: int
    steps: int
    name: str = "history"
    _past: dict[tuple[str, int], Past] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "length", "steps")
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
        past = self._past.setdefault((frame.stream, frame.box.index), deque(maxlen=self.steps))
        if not _is_continuation(past, frame.iteration):
            past.clear()
        past.append((frame.iteration, np.array(now)))
        known = [values for _, values in past]
        history = np.stack([known[0]] * (self.steps - len(known)) + known)
        return dataclasses.replace(frame, arrays={**frame.arrays, self.name: history})


def _is_continuation(past: Past, iteration: int) -> bool:
    """Return whether `iteration` continues the history with the same spacing."""
    if len(past) < 2:
        return not past or iteration > past[-1][0]
    return iteration - past[-1][0] == past[-1][0] - past[-2][0]
