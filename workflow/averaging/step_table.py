"""A rank's step reports as rows of numbers, which the driver reads for many ranks at once."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import overload

import numpy as np

from workflow.averaging.blocks import StepReport
from workflow.data.types import Array

MANY_RANKS = 16  # a larger group that takes the mean collectively reports in tables
BUSY_S, GRADIENT_S, FIRST_TERM = 0, 1, 7  # columns

Row = Sequence[float]


@dataclass(frozen=True)
class StepTable(Sequence[StepReport]):
    """The reports of a rank that computed the same one gradient in each step.

    Attributes:
        name: That of the gradient.
        terms: The names of its loss terms.
        steps: The number of rows.
        encoded: The `rows` as bytes, which take no time to unpickle.
        details: The reports that have more to say than their row, by position.
    """

    name: str
    terms: tuple[str, ...]
    steps: int
    encoded: bytes
    details: Mapping[int, StepReport]

    @property
    def rows(self) -> Array:
        """One per step. The last columns are the loss terms, and then any `totals`."""
        return np.frombuffer(self.encoded).reshape(self.steps, -1)

    def __len__(self) -> int:
        return self.steps

    def __iter__(self) -> Iterator[StepReport]:
        return map(self.__getitem__, range(len(self)))

    @overload
    def __getitem__(self, position: int) -> StepReport: ...
    @overload
    def __getitem__(self, position: slice) -> Sequence[StepReport]: ...

    def __getitem__(self, position: int | slice) -> StepReport | Sequence[StepReport]:
        if isinstance(position, slice):
            return [*self][position]
        detailed = self.details.get(range(len(self))[position])
        return detailed or _from_row(self.rows[position].tolist(), self.name, self.terms)


def tabulate(reports: Sequence[StepReport]) -> Sequence[StepReport]:
    """Return equal reports as a `StepTable`, or themselves if they do not fit into one."""
    kinds = {tuple((name, *terms) for name, (terms, _) in one.losses.items()) for one in reports}
    widths = {len(one.totals) for one in reports}
    if len(kinds) != 1 or len(widths) != 1 or len(reports[0].losses) != 1:
        return reports
    ((name, *term_names),) = kinds.pop()
    terms = tuple(term_names)
    rows = np.array([_to_row(report, name) for report in reports], np.float64)  # None becomes NaN
    details = {
        position: report
        for position, (report, row) in enumerate(zip(reports, rows.tolist(), strict=True))
        if report.gram is not None or report != _from_row(row, name, terms)
    }
    return StepTable(name, terms, len(rows), rows.tobytes(), details)


def unusual_steps(reports: Sequence[StepReport]) -> list[tuple[int, tuple[str, ...], bool]]:
    """Return (position, rejected gradients, whether it was skipped) of steps that have either."""
    candidates = reports.details.items() if isinstance(reports, StepTable) else enumerate(reports)
    return [(i, r.rejected, bool(r.skipped)) for i, r in candidates if r.rejected or r.skipped]


def _to_row(report: StepReport, name: str) -> tuple[float | None, ...]:
    terms, gradient_s = report.losses[name]
    shared = report.ended_s, report.lr, report.checksum, report.usual_norm
    norm = report.metrics.get("norm")
    return report.busy_s, gradient_s, *shared, norm, *terms.values(), *report.totals


def _from_row(row: Row, name: str, terms: Sequence[str]) -> StepReport:
    busy_s, gradient_s, ended_s, lr, checksum, usual_norm, norm = row[:FIRST_TERM]
    return StepReport(
        losses={name: (dict(zip(terms, row[FIRST_TERM:], strict=False)), gradient_s)},
        totals=row[FIRST_TERM + len(terms) :] or (),
        metrics={} if math.isnan(norm) else {"norm": norm},
        lr=None if math.isnan(lr) else lr,
        checksum=checksum,
        usual_norm=usual_norm,
        busy_s=busy_s,
        ended_s=ended_s,
    )
