"""How the error of a large grid's longest rollouts varies between them, and over their regions."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.scoring.field_scores import TrueField
from workflow.system.plural import counted

PARTS = {1: 16, 2: 4, 3: 2}  # of each axis, by the number of axes that are divided


class ErrorRange(NamedTuple):
    """The lowest and the highest of so many errors."""

    number: int
    low: float
    high: float

    @classmethod
    def of(cls, errors: Sequence[float]) -> ErrorRange | None:
        """A single error has no range."""
        return cls(len(errors), min(errors), max(errors)) if len(errors) > 1 else None


class ErrorSpread(NamedTuple):
    """The VRMSE after so many `steps`, over the `rollouts` that got there and all their regions."""

    steps: int
    rollouts: ErrorRange | None
    regions: ErrorRange | None

    def sentence(self) -> str:
        named = {"rollout": self.rollouts, "region": self.regions}
        ranges = [
            f"{errors.low:.3g} to {errors.high:.3g} in {counted(errors.number, noun)}"
            for noun, errors in named.items()
            if errors
        ]
        which = "" if self.rollouts else " of one rollout"
        steps = counted(self.steps, "step")
        return f"After {steps}, the VRMSE{which} ranges from {', and from '.join(ranges)}."

    def to_stored(self) -> dict[str, Any]:
        """Return the JSON values."""
        ranges = {"rollouts": self.rollouts, "regions": self.regions}
        stored = {name: errors._asdict() if errors else None for name, errors in ranges.items()}
        return {"steps": self.steps, **stored}

    @classmethod
    def from_stored(cls, stored: Any) -> ErrorSpread:
        """Invert `to_stored`."""
        rollouts, regions = (
            ErrorRange(int(own["number"]), float(own["low"]), float(own["high"])) if own else None
            for own in (stored["rollouts"], stored["regions"])
        )
        return cls(int(stored["steps"]), rollouts, regions)


class LongestRollouts:
    """Keeps the last errors of the rollouts with the most steps."""

    def __init__(self) -> None:
        self._steps = 0
        self._rollouts: list[float] = []
        self._regions: list[float] = []

    def add(self, steps: int, error: float, regions: Iterator[float]) -> None:
        """Take a rollout that has ended. The errors of its `regions` are read only if needed."""
        if steps > self._steps:
            self._steps, self._rollouts, self._regions = steps, [], []
        if steps == self._steps:
            self._rollouts.append(error)
            self._regions += regions

    def spread(self) -> ErrorSpread | None:
        """Return None if there is nothing to compare."""
        rollouts, regions = ErrorRange.of(self._rollouts), ErrorRange.of(self._regions)
        return ErrorSpread(self._steps, rollouts, regions) if rollouts or regions else None


def errors_by_region(field: TrueField, draws: Array) -> Iterator[float]:
    """Yield the VRMSE of draws (draws, channels, *grid) in equal blocks that have valid cells.

    The levels of an atmosphere are not divided.
    """
    grid = draws.shape[2 + field.cells.by_level :]
    parts = PARTS.get(len(grid), 1)
    edges = ({length * i // parts for i in range(parts + 1)} for length in grid)
    spans = [[slice(*pair) for pair in itertools.pairwise(sorted(own))] for own in edges]
    for slices in itertools.product(*spans):
        block: Any = (..., *slices)
        if (part := field.within(block)) is not None:
            error = float(np.nanmean([part.vrmse(draw[block]) for draw in draws]))
            if math.isfinite(error):
                yield error
