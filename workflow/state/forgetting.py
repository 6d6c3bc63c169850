"""The forgetting matrix, which tracks the loss on earlier simulation time during a run.

R[i, j] is the loss on held-out window j, as last measured before window i + 1 arrived. This is the
matrix of Lopez-Paz and Ranzato (2017, arXiv 1706.08840, section 2), with losses instead of
accuracies and windows of simulation time instead of tasks.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import CheckpointError


@dataclass(frozen=True)
class ForgettingRow:
    """One measurement: losses by window, oldest first."""

    step: int
    losses: Mapping[str, float]


class ForgettingMatrix:
    """Validation losses, with each row keyed by the newest window at the time of measurement.

    The size is bounded: discarding a window removes its column and merges its period into that of
    the preceding window.
    """

    def __init__(self) -> None:
        self._windows: list[str] = []  # oldest first
        self._rows: dict[str, ForgettingRow] = {}

    def add(self, step: int, losses: Mapping[str, float]) -> None:
        """Record the losses on all current windows, given oldest first."""
        known = [*self._windows, *(w for w in losses if w not in self._windows)]
        rows: dict[str, ForgettingRow] = {}
        home = ""
        for window in known:
            home = window if window in losses else home
            if window in self._rows and home:
                old = self._rows[window]
                rows[home] = ForgettingRow(
                    old.step, {w: x for w, x in old.losses.items() if w in losses}
                )
        self._windows, self._rows = list(losses), rows
        if losses:
            rows.pop(self._windows[-1], None)
            rows[self._windows[-1]] = ForgettingRow(step, dict(losses))

    @property
    def windows(self) -> tuple[str, ...]:
        """The columns: names of the windows, oldest first."""
        return tuple(self._windows)

    @property
    def rows(self) -> tuple[ForgettingRow, ...]:
        """The rows, in order of time; the last one is the newest measurement."""
        return tuple(self._rows.values())

    def learnt(self, window: str) -> float:
        """Return R[j, j], the loss on a window at the end of its own period."""
        rows = list(self._rows)
        place = self._windows.index(window)
        later = (self._rows[r] for r in rows if self._windows.index(r) >= place)
        return next(row.losses[window] for row in later if window in row.losses)

    def backward_transfer(self) -> float | None:
        """Return the mean of R[j, j] - R[T, j] over all windows j before the newest, T.

        This is the BWT of Lopez-Paz and Ranzato with the sign flipped for losses: negative means
        forgetting, positive means that later data helped. None with fewer than two windows.
        """
        if len(self._windows) < 2:
            return None
        now = self.rows[-1].losses
        gains = [self.learnt(window) - now[window] for window in self._windows[:-1]]
        return sum(gains) / len(gains)

    def forgetting(self) -> float | None:
        """Return the mean of R[T, j] - min(R[i, j] for i < T) over all windows j < T.

        This is the forgetting measure of Chaudhry et al. (2018, arXiv 1801.10112) for losses. Zero
        or less means no forgetting on average. None with fewer than two windows.
        """
        if len(self._windows) < 2:
            return None
        *before, now = self.rows
        rises = []
        for window in self._windows[:-1]:
            best = min((r.losses[window] for r in before if window in r.losses), default=math.inf)
            rises.append(now.losses[window] - min(best, self.learnt(window)))
        return sum(rises) / len(rises)

    def as_dict(self) -> dict[str, Any]:
        """Return the summary.json entry. `losses[i][j]` is None before window j existed."""
        return {
            "windows": self._windows,
            "steps": [row.step for row in self.rows],
            "losses": [[row.losses.get(w) for w in self._windows] for row in self.rows],
            "backward_transfer": self.backward_transfer(),
            "forgetting": self.forgetting(),
        }

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Array]:
        """Return the matrix as arrays for a checkpoint."""
        rows = [[home, row.step, list(row.losses.items())] for home, row in self._rows.items()]
        text = json.dumps([self._windows, rows]).encode()  # floats round-trip exactly
        return {"matrix": np.frombuffer(text, dtype=np.uint8)}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state; raise CheckpointError if it is corrupt."""
        try:
            windows, rows = json.loads(np.asarray(state["matrix"]).tobytes())
            self._rows = {home: ForgettingRow(step, dict(losses)) for home, step, losses in rows}
            self._windows = windows
        except (KeyError, ValueError, TypeError) as e:
            raise CheckpointError(
                f"The forgetting matrix is missing or corrupt (found {sorted(state)}; {e!r}). "
                "Use an earlier checkpoint."
            ) from e
