"""Enter finished steps in the journal and the ledger, and take them back if they are lost."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from workflow.errors import NonFiniteLoss, QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.state.journal import REPEAT
from workflow.training.counters import StepCounters
from workflow.training.protocols import StepResult
from workflow.training.replay.batch_scheduler import BatchScheduler, PreparedStep
from workflow.training.step_history import StepHistory, StepRecord

log = logging.getLogger(__name__)

STORE_SHARE = 1 / 8  # of Ray's object store for prefetched batches, and again for used ones


class StepRecorder(StepCounters):
    """Records the steps of the learners.

    Args:
        driver: The run's shared services.
        feed: Supplies the micro-batches.
        max_skipped: The most consecutive steps without an update.
        store_bytes: The size of the object store, a share of which keeps used batches.
    """

    def __init__(
        self, driver: DriverContext, feed: BatchScheduler, *, max_skipped: int, store_bytes: int
    ) -> None:
        super().__init__(feed)
        self._journal = driver.journal
        self._max_skipped = max_skipped
        self._history = StepHistory(driver.ledger, budget_bytes=STORE_SHARE * store_bytes)
        self.before_queued_block: Callable[[int], None] = lambda step: None
        self.on_rate: Callable[[int, float], None] = lambda step, rate: None
        self.opposing: set[str] = set()
        self._warned: set[str] = set()  # the reasons for unprotected steps

    def record(self, prepared: PreparedStep, result: StepResult, *, saved_step: int) -> None:
        """Enter a finished step. Those before `saved_step` can no longer be lost."""
        update = result.event
        self.suspects |= update["suspects"]
        self.opposing.update(result.opposing)
        for event, fields in result.events:  # with the time of the step, not of its commit
            self._journal.write(event, **{"t": update["t"], "step": prepared.step, **fields})
            if event == "learner/lr":
                self.on_rate(prepared.step, fields["value"])
        self._journal.write("reduce/update", **update)
        record = StepRecord(
            step=prepared.step,
            skipped=bool(update["reason"]),
            unprotected=bool(result.unprotected),
            moments_before=prepared.moments_before,
        )
        if record.unprotected:
            self._note_unprotected(prepared.step, result.unprotected)
        if record.skipped:
            self._skip(prepared.step, update["reason"], non_finite=result.non_finite)
        else:
            self._skipped_in_row = 0
            losses = [(result.parts[name], result.losses[name]) for name in update["used"]]
            record.use = self.feed.enter_trained(prepared, [part for part, _ in losses])
            self.feed.note_losses(prepared, losses)
        self._history.forget(before=saved_step)
        self._history.add(record, prepared, step_bytes=self.feed.step_bytes)
        self.steps += 1
        self.first_step_at = self.first_step_at or update.get("t") or time.time()

    def repeat_from(self, first: int) -> None:
        """Return the counters, the ledger and the batches to a checkpoint's step."""
        steps, records = self._history.undo(since=first)
        redrawn = sum(not step.requested for step in steps)
        if steps:
            self._journal.write(REPEAT, step=first, value=len(steps), redrawn=redrawn)
            log.warning(
                "The weights were lost. Repeating steps %d to %d, %d of them on new batches.",
                *(first, self.steps - 1, redrawn),
            )
        self.lost += len(steps)
        self.redrawn += redrawn
        self.steps = first
        self.skipped -= sum(record.skipped for record in records)
        self.unprotected -= sum(record.unprotected for record in records)
        self._skipped_in_row = 0
        self.feed.repeat(steps)

    def _note_unprotected(self, step: int, why: str) -> None:
        self.unprotected += 1
        self._journal.write("reduce/unprotected", step=step, why=why)
        if why not in self._warned:
            self._warned.add(why)
            log.warning("Step %d was unprotected by reducer.rule, because %s.", step, why)

    def _skip(self, step: int, why: str, *, non_finite: bool) -> None:
        self.skipped += 1
        self._skipped_in_row += 1
        advice = "Start more learners, or lower reducer.quorum."
        if non_finite:
            why = f"the loss or its gradient is NaN or infinite ({why})"
            advice = "Lower the learning rate, clip the gradients, or check the data and the loss."
        self._journal.write("reduce/skipped", step=step, why=why)
        self.last_skip = why
        if self._skipped_in_row > self._max_skipped:
            error = NonFiniteLoss if non_finite else QuorumError
            raise error(
                f"{why}.\n{advice}\n"
                f"reducer.max_skipped: {self._skipped_in_row} consecutive training steps produced "
                f"no update (the limit is {self._max_skipped})."
            )
