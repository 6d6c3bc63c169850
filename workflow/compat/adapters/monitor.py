"""The released curves, the functions that cached the page's state, and the report's commands."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from pathlib import Path

from workflow.cli import report
from workflow.cli.command_groups import COMMANDS
from workflow.monitor.curve import BoundedCurve
from workflow.monitor.snapshot_folder import Snapshot, SnapshotFolder
from workflow.page.charts import LOSS_POINTS
from workflow.page.reader import CHARTS_FORMAT
from workflow.page.state import PageState
from workflow.state.journal_reader import JournalTail


def save(folder: Path, known: PageState, tail: JournalTail) -> int:
    """Write a snapshot of the page and return its size in bytes. Raise OSError if that fails."""
    return SnapshotFolder(folder, CHARTS_FORMAT).save(Snapshot(known.overview, known), tail)


def load(folder: Path, tail: JournalTail) -> PageState | None:
    """Return the saved page and advance `tail` past it, or None if no snapshot is usable."""
    snapshot = SnapshotFolder(folder, CHARTS_FORMAT).load(tail)
    if snapshot is None:
        return None
    assert isinstance(snapshot.charts, PageState)
    return snapshot.charts


class DownsampledSeries(BoundedCurve):
    """A curve of at most `kept` points that clamps an out-of-order x to the latest one."""

    def __init__(self, kept: int = LOSS_POINTS) -> None:
        super().__init__(kept)

    def add(self, x: float, y: float) -> None:
        super().add(max(x, self.newest), y)


class Curve:
    """A sequence of values that stores at most `points` means of neighbours.

    `BoundedCurve` keeps extremes, from which the means cannot be derived.
    """

    def __init__(self, points: int = 512) -> None:
        self.first: float | None = None
        self.last: float | None = None
        self._limit = points
        self._means: list[float] = []
        self._width = 1  # values per mean
        self._filled = 0  # values in the last mean

    def add(self, value: float) -> None:
        """Append one value; a non-finite one is remembered as the last, but not drawn."""
        if self.first is None:
            self.first = value
        self.last = value
        if not math.isfinite(value):
            return
        if self._means and self._filled < self._width:
            self._filled += 1
            self._means[-1] += (value - self._means[-1]) / self._filled
            return
        if len(self._means) >= self._limit:
            pairs = [self._means[i : i + 2] for i in range(0, len(self._means), 2)]
            self._means = [sum(pair) / len(pair) for pair in pairs]
            self._width *= 2
        self._means.append(value)
        self._filled = 1

    @property
    def points(self) -> tuple[float, ...]:
        return tuple(self._means)


def add_report_commands(add: Callable[..., argparse.ArgumentParser]) -> None:
    """Register `report` and `metrics` with `add(name, function, summary, examples)`."""
    report.add_commands(
        lambda name, function, examples: add(name, function, COMMANDS[name], examples)
    )
