"""The counters of training."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from workflow.training.replay.batch_scheduler import BatchScheduler


class StepCounters:
    """Counts the steps of a run.

    Attributes:
        feed: Supplies the micro-batches.
        steps: The number of steps taken.
        skipped: Those of them without an update.
        last_skip: Why the latest of those had none.
        unprotected: Those with an update that a robust rule did not protect.
        lost: Steps that were discarded with the learners' weights, and taken again.
        redrawn: Those of them whose micro-batches had to be drawn anew.
        suspects: Why an actor is distrusted, by name.
        waited_s: Idle time since the first step.
        first_step_at: From `time.time`.
    """

    def __init__(self, feed: BatchScheduler) -> None:
        self.feed = feed
        self.steps = 0
        self._no_checkpoint_until = -1  # a step
        self.skipped = 0
        self.last_skip = ""
        self.unprotected = 0
        self.lost = 0
        self.redrawn = 0
        self.suspects: dict[str, str] = {}
        self.waited_s = 0.0
        self.first_step_at: float | None = None
        self._skipped_in_row = 0

    @property
    def hardware(self) -> Mapping[str, Any]:
        """The summary's `scheme` and `devices`, as far as they are known."""
        return {}

    def checkpoint_after(self, step: int, every: int) -> int:
        return (max(step, self._no_checkpoint_until) // every + 1) * every

    def skip_checkpoints(self, for_s: float) -> None:
        """Only `StepEngine` leaves any out."""

    def state(self) -> dict[str, Any]:
        """Return the JSON-compatible counters. Call this between steps."""
        trained_s = None
        if self.first_step_at is not None:
            trained_s = time.time() - self.first_step_at
        return {
            "steps": self.steps,
            "skipped": self.skipped,
            "skipped_in_row": self._skipped_in_row,
            "unprotected": self.unprotected,
            "lost": self.lost,
            "redrawn": self.redrawn,
            "suspects": {**self.suspects},
            "waited_s": self.waited_s,
            "trained_s": trained_s,
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        self.steps = state["steps"]
        self.skipped = state["skipped"]
        self._skipped_in_row = state["skipped_in_row"]
        self.unprotected = state["unprotected"]
        self.lost = state["lost"]
        self.redrawn = state["redrawn"]
        self.suspects.update(state["suspects"])  # in place: shared with the planner
        self.waited_s = state["waited_s"]
        if state["trained_s"] is not None:
            self.first_step_at = time.time() - state["trained_s"]
