"""Bring the data of a resumed run to the step of a checkpoint that lacks its samples.

Replay, the ledger and the stream position start from the last complete checkpoint, or from nothing.
If the source can be read again, the steps in between are drawn and counted, but not computed. The
run then continues as an unbroken one would. An external live stream sends new data instead, and
none of that may be passed over, so only the step count advances.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from itertools import takewhile
from pathlib import Path

from workflow.driver.checkpoints import resume
from workflow.driver.planning.plan import Plan
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.state.checkpoint import INCOMPLETE
from workflow.state.journal import read_journal
from workflow.training.protocols import ModelTrainer
from workflow.training.replay.batch_scheduler import BatchScheduler

log = logging.getLogger(__name__)


class CatchUp:
    """Counts the steps that the weights of `saved` have taken since its resume state."""

    def __init__(
        self,
        plan: Plan,
        saved: resume.LoadedCheckpoint,
        journal: Path,
        training: ModelTrainer,
        feed: BatchScheduler,
    ) -> None:
        self._training = training
        self._feed = feed
        self._step = saved.facts["step"]
        self._rereads = not (resume.is_external_live_stream(plan) or saved.unfit_samples)
        self._steps_after_end = plan.config.limits.steps_after_end
        self._last_output = math.inf  # that the weights may have been trained on
        if saved.replaced is not None and INCOMPLETE not in saved.facts:
            self._last_output = saved.replaced.plain["position"]["after"]
        self._skipped: set[int] = set()
        self._unprotected: set[int] = set()
        by_event = {"reduce/skipped": self._skipped, "reduce/unprotected": self._unprotected}
        for event in read_journal(journal):
            if event["event"] in by_event and training.steps <= event["step"] < self._step:
                by_event[event["event"]].add(event["step"])
        if saved.replaced is not None:
            log.warning(
                "%s lacks frames, because of replay.checkpoint_budget. The source is read again.",
                saved.path,
            )
            return
        log.warning(
            "%s has only weights. The replay buffers continue from %s.",
            *(saved.path, saved.base.name if saved.base else "the start"),
        )

    def remain(self) -> bool:
        """Return whether steps have yet to be drawn."""
        return self._rereads and self._training.steps < self._step

    def turn(self, ready: deque[InFlightIteration]) -> bool:
        """Feed replay, enter the steps whose micro-batches are ready, and return whether any were.

        New outputs are left for training, even if the source no longer has all earlier ones.
        """
        known = deque(takewhile(lambda output: output.number <= self._last_output, ready))
        count = len(known)
        self._feed.turn(known)
        for _ in range(count - len(known)):
            ready.popleft()
        if ready and not count and self._feed.idle():
            self._rereads = False
        before = self._training.steps
        while self.remain() and (prepared := self._feed.take()) is not None:
            if prepared.step not in self._skipped:
                self._feed.enter_trained(prepared, prepared.manifests)
            self._training.steps += 1
        return self._training.steps > before

    def finish(self, *, stream_has_ended: bool) -> None:
        """Count the steps for which there is no data any more.

        If a live stream has ended, they were among the planned ones.
        """
        pacing = self._feed.pacing
        if self._training.steps < self._step:
            planned = pacing.steps_for(pacing.samples, after_end=self._steps_after_end)
            self._feed.skip_to(self._step, planned=planned if stream_has_ended else 0)
        counters = {
            "steps": self._step,
            "skipped": self._training.skipped + len(self._skipped),
            "unprotected": self._training.unprotected + len(self._unprotected),
        }
        self._training.load_state(self._training.state() | counters)
