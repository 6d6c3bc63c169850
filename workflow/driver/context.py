"""The view of a run that its summary and its monitoring depend on."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

from workflow.config.loader import Config
from workflow.driver.planning.plan import Plan
from workflow.driver.source.departure import Departure
from workflow.driver.source.recording import Recorders
from workflow.driver.source.sources import Source
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.runtime.executor import Executor
from workflow.state.journal import Journal
from workflow.state.ledger import Ledger
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.protocols import ModelTrainer, Trainer
from workflow.training.replay.batch_scheduler import BatchScheduler
from workflow.training.validation.validator import Validator


class Meter(Protocol):
    """The time that each stage takes; implemented by `workflow.driver.monitoring.bottleneck`."""

    earlier: Mapping[str, float]

    def seconds(self) -> dict[str, float]: ...
    def result(self) -> dict[str, Any] | None: ...
    def free_interval_s(self) -> float | None: ...
    def simulation_wait(self) -> dict[str, object] | None: ...
    def write(self) -> None: ...


class DataContext(Protocol):
    """The components and results of any run; implemented by `workflow.driver.base_run.BaseRun`.

    Components are missing if the run failed before it built them.
    """

    plan: Plan
    config: Config
    folder: Path
    inline: bool
    began: float
    status: str
    reason: str
    kind: str  # the class of the error, or the config key of the limit, that ended it
    journal: Journal
    ledger: Ledger
    executor: Executor
    source: Source
    departure: Departure
    recorders: dict[str, Recorders]
    ingest: IngestCoordinator
    feed: BatchScheduler
    validator: Validator
    losses: dict[str, dict[str, float]]
    digests: dict[str, str]
    peaks: dict[str, int]
    damaged_frames: int  # files that were missing or damaged in the checkpoints it resumed from

    @property
    def stop_asked(self) -> str: ...

    @property
    def meter(self) -> Meter: ...

    @property
    def training(self) -> Trainer: ...

    def divergence(self) -> dict[str, Any] | None:
        """Return the summary's `divergence`."""

    def written_bytes(self) -> int | None:
        """Return the bytes that checkpoints have written, if they were counted."""

    def replaced(self) -> int:
        """Return the number of actors that were replaced."""

    def fail(self, reason: str) -> None:
        """Mark the run as failed."""


class RunContext(DataContext, Protocol):
    """Those of a run with learners; implemented by `workflow.driver.run.Run`."""

    learners: LearnerGroup

    @property
    def training(self) -> ModelTrainer: ...
