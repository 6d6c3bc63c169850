"""Bring the data of a resumed run to the step of an incomplete checkpoint's weights.

Replay, the ledger and the stream position start from the last complete checkpoint, or from nothing.
If the source can be read again, the steps in between are drawn and counted, but not computed. The
run then continues as an unbroken one would. An external live stream sends new data instead, and
none of that may be passed over, so only the step count advances.
"""

from __future__ import annotations

import logging

from workflow.driver.checkpoints import resume
from workflow.driver.context import RunContext
from workflow.state.journal import read_journal

log = logging.getLogger(__name__)


class CatchUp:
    """Counts the steps that the weights of `saved` have taken since its resume state."""

    def __init__(self, run: RunContext, saved: resume.LoadedCheckpoint) -> None:
        self._run = run
        self._step = saved.facts["step"]
        self._rereads = not (resume.is_external_live_stream(run.plan) or saved.unfit_samples)
        events = read_journal(run.journal.path)
        skipped = (event["step"] for event in events if event["event"] == "reduce/skipped")
        self._skipped = {step for step in skipped if run.training.steps <= step < self._step}
        log.warning(
            "%s has only weights. The replay buffers continue from %s.",
            *(saved.path, saved.base.name if saved.base else "the start"),
        )

    def remain(self) -> bool:
        """Return whether steps have yet to be drawn."""
        return self._rereads and self._run.training.steps < self._step

    def turn(self) -> bool:
        """Enter the steps whose micro-batches are ready, and return whether there were any."""
        run = self._run
        before = run.training.steps
        while self.remain() and (prepared := run.feed.take()) is not None:
            if prepared.step not in self._skipped:
                run.feed.enter_trained(prepared, prepared.manifests)
            run.training.steps += 1
        return run.training.steps > before

    def finish(self) -> None:
        """Count the steps for which there is no data any more."""
        run = self._run
        if run.training.steps < self._step:
            run.feed.skip_to(self._step)
        counters = {"steps": self._step, "skipped": run.training.skipped + len(self._skipped)}
        run.training.load_state(run.training.state() | counters)
