"""The training loss of a step, as the console, the page and the loggers report it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from workflow.state.journal import Event

Terms = Mapping[str, float]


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


def _rank(terms: Terms) -> float:
    """Sort NaN first, so that the upper median of two reports is the number."""
    total = terms.get("total", math.nan)
    return -math.inf if math.isnan(total) else total
