"""What learners still know of earlier simulation time: the forgetting matrix, while a run goes on.

R[i, j] is the loss on held-out window j when the time of window i was over: as last measured before
window i + 1 came in. It is the matrix of Lopez-Paz and Ranzato (2017, arXiv 1706.08840, section 2),
with losses in place of accuracies and windows of simulation time in place of tasks.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.errors import CheckpointError
from workflow.types import Array


@dataclass(frozen=True)
class ForgettingRow:
    """One measurement: losses by window, oldest first."""

    step: int
    losses: Mapping[str, float]


class ForgettingMatrix:
    """Rows by the newest window at their time. Bounded: of a window that is given up the column
    goes, and its time becomes that of the window before."""

    def __init__(self) -> None:
        self._windows: list[str] = []  # oldest first
        self._rows: dict[str, ForgettingRow] = {}

    def add(self, step: int, losses: Mapping[str, float]) -> None:
        """Take in a measurement of all windows that there are, oldest first."""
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
        """R[j, j]: the loss on a window when its time was over."""
        rows = list(self._rows)
        place = self._windows.index(window)
        later = (self._rows[r] for r in rows if self._windows.index(r) >= place)
        return next(row.losses[window] for row in later if window in row.losses)

    def backward_transfer(self) -> float | None:
        """Mean over all windows j but the newest, T, of R[j, j] - R[T, j]; None with one window.

        The BWT of Lopez-Paz and Ranzato, with the sign turned, for these are losses: below zero
        when what came later made the learners forget, above when it helped.
        """
        if len(self._windows) < 2:
            return None
        now = self.rows[-1].losses
        gains = [self.learnt(window) - now[window] for window in self._windows[:-1]]
        return sum(gains) / len(gains)

    def forgetting(self) -> float | None:
        """Mean over all windows j but the newest of R[T, j] less the lowest R[i, j] before; None
        with one window. 0 or less: every window is known as well as ever.

        The forgetting measure of Chaudhry et al. (2018, arXiv 1801.10112), with losses.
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
        """For summary.json: `losses[i][j]`, None where window j was still to come."""
        return {
            "windows": self._windows,
            "steps": [row.step for row in self.rows],
            "losses": [[row.losses.get(w) for w in self._windows] for row in self.rows],
            "backward_transfer": self.backward_transfer(),
            "forgetting": self.forgetting(),
        }

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Array]:
        """The matrix as arrays."""
        rows = [[home, row.step, list(row.losses.items())] for home, row in self._rows.items()]
        text = json.dumps(
            [self._windows, rows]
        ).encode()  # repr of a float: it comes back bit-equal
        return {"matrix": np.frombuffer(text, dtype=np.uint8)}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Go on from a state; CheckpointError when it is torn."""
        try:
            windows, rows = json.loads(np.asarray(state["matrix"]).tobytes())
            self._rows = {home: ForgettingRow(step, dict(losses)) for home, step, losses in rows}
            self._windows = windows
        except (KeyError, ValueError, TypeError) as e:
            raise CheckpointError(
                f"forgetting matrix: wanted windows and rows, got {sorted(state)} ({e!r}). "
                "Use an earlier checkpoint."
            ) from e
