"""The parts of a run whose state is in every checkpoint, also in that of a dataset."""

from __future__ import annotations

from dataclasses import dataclass

from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.runtime.dispatcher import DriverContext
from workflow.training.protocols import Trainer
from workflow.training.replay.batch_scheduler import BatchScheduler
from workflow.training.validation.validator import Validator


@dataclass(frozen=True, kw_only=True)
class DataPath:
    """The way from the stream to the training steps.

    Attributes:
        driver: The run's shared services, which include the ledger.
        ingest: Has the stream position and the time windows.
        feed: Has the replay shards, the statistics and the coming batches.
        validator: Has the validation samples.
        training: Counts the steps.
    """

    driver: DriverContext
    ingest: IngestCoordinator
    feed: BatchScheduler
    validator: Validator
    training: Trainer
