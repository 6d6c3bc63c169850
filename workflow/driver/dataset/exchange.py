"""Hand each training step's batches to the ranks, and within a rank to one DataLoader worker.

A pass is one `for` loop over the dataset. Worker w of n receives steps w, w + n, ... of its pass,
so a DataLoader yields the same sequence with any number of workers. A loop that breaks discards
what its workers prefetched, which differs between ranks. The k-th pass therefore starts at the
same step on all ranks, so that they still reach the end together.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from workflow.data.types import Key
from workflow.errors import DataError

MAX_LEAD = 32  # steps that are kept for the slowest rank before faster ones wait


class LossReport(NamedTuple):
    """The loss of each sample of one rank's batch."""

    step: int
    rank: int
    samples: Sequence[Key]
    losses: Sequence[float]


@dataclass
class Pass:
    """One rank's loop over the dataset."""

    rank: int
    number: int = -1
    loader: object = None  # equal for the workers of one DataLoader iterator
    workers: int = 1
    joined: set[int] = field(default_factory=set)
    left: int = 0  # workers


class BatchExchange:
    """The thread-safe buffer between the run loop and the connections of the ranks.

    Args:
        ranks: The number of ranks.
        first: The number of the first step, which is above 0 after a resume.
    """

    def __init__(self, ranks: int, first: int = 0) -> None:
        self._changed = threading.Condition()
        self._passes = [Pass(rank) for rank in range(ranks)]
        self._starts: list[int] = []  # first step of each pass
        # The steps that each rank has yet to read, with the batches of all ranks.
        self._waiting: list[dict[int, Sequence[Any]]] = [{} for _ in range(ranks)]
        self._first = self._steps = self._requested = first
        self._wanted_at = 0.0  # time.monotonic() since when a rank has waited for the next step
        self._over = False
        # The step that each rank read last. A trainer that reads ahead has not used it yet.
        self._last_read: list[dict[int, Sequence[Any]]] = [{} for _ in range(ranks)]
        self._reports: list[LossReport] = []
        self.has_reports = False

    def report(self, report: LossReport) -> None:
        """Keep a rank's losses for the run's thread."""
        with self._changed:
            self._reports.append(report)
            self.has_reports = True

    def take_reports(self) -> list[LossReport]:
        """Remove and return the reports."""
        with self._changed:
            reports = self._reports
            self._reports = []
            return reports

    def wanted(self, timeout_s: float = 0.0) -> bool:
        """Wait up to `timeout_s` for a request for a new step, and return whether there is one."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self._requested > self._steps and max(map(len, self._waiting)) < MAX_LEAD,
                timeout_s,
            )

    def waited_s(self) -> float:
        """Return for how long a rank has been waiting for the next step."""
        with self._changed:
            return time.monotonic() - self._wanted_at if self._requested > self._steps else 0.0

    def put(self, batches: Sequence[Any]) -> None:
        """Add a step, with one batch per rank."""
        with self._changed:
            for loop, waiting in zip(self._passes, self._waiting, strict=True):
                if loop.left < loop.workers or loop.number + 1 < len(self._starts):
                    waiting[self._steps] = batches
            self._steps += 1
            self._wanted_at = time.monotonic()
            self._changed.notify_all()

    def served(self) -> int:
        """Return the number of steps so far."""
        return self._steps

    def unread(self) -> tuple[int, dict[int, Sequence[Any]]]:
        """Return the number of steps so far, and the steps that some rank may not have used."""
        with self._changed:
            by_rank = [*self._last_read, *self._waiting]
            return self._steps, {step: b for steps in by_rank for step, b in steps.items()}

    def position(self, rank: int) -> int | None:
        """Return the step that a rank reads next, or None if DataLoader workers read ahead."""
        with self._changed:
            if self._passes[rank].loader is not None:
                return None
            return min(self._waiting[rank], default=self._steps)

    def is_last_read(self, rank: int, step: int) -> bool:
        """Return whether a step is the latest that a rank has read."""
        with self._changed:
            return step in self._last_read[rank]

    def end(self) -> None:
        """Declare that no step follows. Slower ranks still receive the earlier ones."""
        with self._changed:
            self._over = True
            self._changed.notify_all()

    def join(self, rank: int, *, worker: int, workers: int, loader: object) -> Pass:
        """Return the pass of a worker that starts iterating."""
        with self._changed:
            loop = self._passes[rank]
            same = loop.number >= 0 and (loop.loader, loop.workers) == (loader, workers)
            if not same or worker in loop.joined:
                loop = self._passes[rank] = Pass(rank, loop.number + 1, loader, workers)
                if loop.number == len(self._starts):
                    self._starts.append(self._steps if self._starts else self._first)
                self._discard(rank, before=self._starts[loop.number])
            loop.joined.add(worker)
            return loop

    def leave(self, loop: Pass) -> None:
        """Note that a worker has stopped iterating, so that other ranks do not wait for it."""
        with self._changed:
            loop.left += 1
            if loop.left == loop.workers and self._passes[loop.rank] is loop:
                self._discard(loop.rank, before=[*self._starts, self._steps][loop.number + 1])

    def step_of(self, loop: Pass, index: int) -> int:
        """Return the step of the batch at `index` of a pass."""
        return self._starts[loop.number] + index

    def get(self, loop: Pass, index: int) -> Any:
        """Wait for the batch at `index` of a pass. Return None after the last one."""
        with self._changed:
            step = self.step_of(loop, index)
            while True:
                self._check_current(loop, step)
                if step < self._steps:
                    self._changed.notify_all()
                    batches = self._waiting[loop.rank].pop(step)
                    self._last_read[loop.rank] = {step: batches}
                    return batches[loop.rank]
                if self._over:
                    return None
                if self._requested <= self._steps:
                    self._wanted_at = time.monotonic()
                if step >= self._requested:
                    self._requested = step + 1
                    self._changed.notify_all()
                self._changed.wait()

    def _check_current(self, loop: Pass, step: int) -> None:
        if self._passes[loop.rank] is not loop:
            raise DataError(
                "A newer loop over this dataset has started. Use one iterator or DataLoader at a "
                "time, or create a second dataset."
            )
        if self._over and step >= self._steps:
            return
        if loop.number + 1 < len(self._starts) and step >= self._starts[loop.number + 1]:
            raise DataError(
                f"Another rank has started a new loop over the dataset, but rank {loop.rank} has "
                "not, so they would receive different numbers of batches. Start and leave every "
                "loop, including next(iter(dataset)), on all ranks."
            )

    def _discard(self, rank: int, *, before: int) -> None:
        self._waiting[rank] = {s: b for s, b in self._waiting[rank].items() if s >= before}
        self._changed.notify_all()
