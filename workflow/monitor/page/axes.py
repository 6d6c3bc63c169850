"""Draw a chart of training steps against the elapsed time or the samples drawn."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from workflow.data.types import Array
from workflow.monitor.curve import BoundedCurve
from workflow.monitor.page.charts import OTHER_POINTS, JsonObject

STEP, ELAPSED, SAMPLES = "step", "elapsed", "samples"


@dataclass(frozen=True)
class Axis:
    """Has these `values` after so many `steps`, and is linear between them."""

    name: str
    steps: Array
    values: Array

    def step_at(self, value: float) -> float:
        return float(np.interp(value, self.values, self.steps)) if math.isfinite(value) else value

    def _at(self, steps: Sequence[float]) -> list[float]:
        return [*np.interp(steps, self.steps, self.values).round(3).tolist()]

    def converted(self, chart: JsonObject) -> JsonObject:
        """Return the result of `Chart.drawn` on this axis."""
        curves = [curve | {"x": self._at(curve["x"])} for curve in chart["curves"]]
        chart = chart | {"x": self.name, "curves": curves}
        for key in chart.keys() & {"interruptions", "changes"}:
            chart[key] = [(*self._at([step]), words) for step, words in chart[key]]
        if chart.get("best") is not None:
            (chart["best"],) = self._at([chart["best"]])
        if picture := chart.get("picture"):
            chart["picture"] = picture | {"at": self._at([picture["at"]])[0]}
        return chart


class StepProgress:
    """The seconds and the micro-batches that a run has taken, by the number of its steps.

    The seconds begin at its start, and leave out the time between its last step and a resume.
    """

    def __init__(self) -> None:
        self._seconds = BoundedCurve(OTHER_POINTS)
        self._batches = BoundedCurve(OTHER_POINTS)
        self._seconds.add(0.0, 0.0)
        self._batches.add(0.0, 0.0)
        self._last_t = math.inf

    def start(self, t: float) -> None:
        """Take the start of a run or of a resume."""
        self._last_t = t

    def add(self, step: float, t: float, batches: int) -> None:
        """Take a finished step. It stands for any earlier ones that a preview has left out."""
        count = step + 1 - self._seconds.newest
        if count > 0:
            self._seconds.add(step + 1, (self._seconds.last or 0) + max(0.0, t - self._last_t))
            self._batches.add(step + 1, (self._batches.last or 0) + count * batches)
            self._last_t = t

    def axis(self, name: str, batch_size: int) -> Axis:
        """Return the axis `ELAPSED` or `SAMPLES`; raise ValueError for another name."""
        if name == ELAPSED:
            return Axis(name, *self._seconds.sorted_points())
        if name != SAMPLES:
            raise ValueError(f"x must be {STEP}, {ELAPSED} or {SAMPLES}, not {name[:40]!r}.")
        steps, batches = self._batches.sorted_points()
        return Axis(name, steps, batch_size * batches)
