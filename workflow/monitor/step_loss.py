"""The training loss of a step, as the console, the page and the loggers report it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.state.journal import Event

Terms = Mapping[str, float]

MAX_FACTORS = 2000


def micro_batch_of(event: Event) -> str:
    """Name the micro-batch of a `learner/loss` event."""
    return str(event.get("part", event.get("learner")))


def step_loss(micro_batches: Iterable[Sequence[Terms]]) -> dict[str, float]:
    """Average each term over the micro-batches, given all reports of each.

    Voting learners report the same micro-batch. It counts once, with the report of median "total",
    which is the majority's if there is one.
    """
    sums: dict[str, float] = {}
    counts: dict[str, int] = {}
    for reports in micro_batches:
        middle = reports[0] if len(reports) == 1 else sorted(reports, key=_rank)[len(reports) // 2]
        for term, value in middle.items():
            if term in sums:
                sums[term] += value
                counts[term] += 1
            else:
                sums[term] = value
                counts[term] = 1
    for term, count in counts.items():
        sums[term] /= count
    return sums


class TrainingScale:
    """Takes a term of the training loss to the scale of the validation loss.

    Each validation measures the factor, which moves with the normalisation.
    """

    def __init__(self) -> None:
        self._steps: list[float] = []
        self._factors: list[float] = []

    def add(self, step: int | None, factor: float | None) -> None:
        """Take the factor of a validation, if it has a valid one."""
        if step is not None and factor is not None and 0 < factor < math.inf:
            if len(self._steps) > MAX_FACTORS:
                del self._steps[1::2], self._factors[1::2]
            self._steps.append(step)
            self._factors.append(factor)

    def apply(self, steps: Any, losses: Any) -> Array:
        """Convert the losses of these steps."""
        factors = np.interp(steps, self._steps, self._factors) if self._steps else 1.0
        with np.errstate(over="ignore"):
            return np.asarray(np.multiply(losses, factors))

    def at(self, step: float, loss: float | None) -> float | None:
        """Convert one loss, if it is known."""
        return None if loss is None else float(self.apply(step, loss))


def _rank(terms: Terms) -> float:
    """Sort NaN first, so that the upper median of two reports is the number."""
    total = terms.get("total", math.nan)
    return -math.inf if math.isnan(total) else total
