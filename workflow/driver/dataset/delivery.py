"""The trainer of a dataset, whose steps are taken by the user's own loop."""

from __future__ import annotations

import logging
import operator
import time
from typing import Any

from workflow.data.recipes import BatchRecipe
from workflow.data.types import Batch
from workflow.driver.dataset.exchange import BatchExchange
from workflow.errors import PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ItemFetcher
from workflow.training.counters import StepCounters
from workflow.training.replay.batch_scheduler import BatchScheduler, PreparedStep

log = logging.getLogger(__name__)

UNREPORTED_STEPS = 20  # after which a loop that owes its losses gets a warning


def pass_on_losses(exchange: BatchExchange, feed: BatchScheduler) -> None:
    """Give replay and the ensemble's design what the ranks have reported."""
    for report in exchange.take_reports():
        feed.note_sample_losses(*report)


class BatchDelivery(StepCounters):
    """Puts (batch, moments) pairs into `exchange` as the ranks request them; implements `Trainer`.

    Args:
        driver: The run's shared services.
        feed: Supplies one micro-batch per rank and step.
        exchange: Where the ranks collect them.
    """

    def __init__(
        self, driver: DriverContext, feed: BatchScheduler, exchange: BatchExchange
    ) -> None:
        super().__init__(feed)
        self._driver = driver
        self._exchange = exchange
        self._references: list[Any] = []  # of the step whose batches are in `_gathered`
        self._gathered: list[Batch] = []

    def turn(self) -> None:
        """Deliver a step if a rank waits for it. Otherwise gather it while the ranks compute."""
        if self._exchange.wanted():
            self._deliver()
        elif coming := self.feed.peek(1):
            self._gather(coming[0])

    def between_steps(self) -> bool:
        return self._exchange.wanted()

    def idle(self) -> bool:
        return self.feed.idle()

    def _deliver(self) -> None:
        """Pass on the next step. If a lost shard left one rank without a batch, all skip it."""
        prepared = self.feed.take()
        if prepared is None:
            return
        batches = self._gather(prepared)
        self._references = []
        self._gathered = []
        step = self.steps
        self.steps += 1
        if len(batches) < self.feed.pacing.parts:
            self.skipped += 1
            self.last_skip = "a rank's batch was lost"
            return
        if self.first_step_at is not None:
            self.waited_s += self._exchange.waited_s()
        self._exchange.put([(batch, prepared.moments) for batch in batches])
        self.feed.enter_trained(prepared, prepared.manifests)
        self._driver.journal.write("dataset/step", step=step)
        if step == UNREPORTED_STEPS and self.feed.wants_losses and not self._exchange.has_reports:
            log.warning(
                "ByLoss and steered ensembles need the training loss, and have no effect without "
                "it. Call report_losses(batch, losses) on the dataset in your loop."
            )
        self.first_step_at = self.first_step_at or time.time()

    def _gather(self, prepared: PreparedStep) -> list[Batch]:
        """Return a step's batches, or none if any was lost. They are gathered only once."""
        references = [batch for _, batch in sorted(prepared.batches.items())]
        same_count = len(references) == len(self._references)
        if same_count and all(map(operator.is_, references, self._references)):
            return self._gathered
        self._references = references
        try:
            fetched = map(ItemFetcher(self._driver.executor), references)
            self._gathered = [b.gather() if isinstance(b, BatchRecipe) else b for b in fetched]
        except PayloadLost:
            self._gathered = []
        return self._gathered
