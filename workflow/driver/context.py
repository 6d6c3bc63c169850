"""The view of a run that checkpointing, resuming and the summary depend on."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from workflow.config.loader import Config
from workflow.driver.plan import Plan
from workflow.driver.recording import Recorders
from workflow.driver.sources import Source
from workflow.ingest.coordinator import Intake
from workflow.runtime.dispatcher import Inbox, Restarts
from workflow.runtime.executor import Host
from workflow.state.journal import Journal
from workflow.state.ledger import Ledger
from workflow.training.batch_scheduler import Feed
from workflow.training.learner_group import Team
from workflow.training.loop import Training
from workflow.training.validation import Exam


class RunContext(Protocol):
    """The components and results of a run; implemented by `workflow.driver.run.Run`.

    Components are missing if the run failed before it built them.
    """

    plan: Plan
    config: Config
    folder: Path
    began: float
    status: str
    reason: str
    stop_asked: str
    journal: Journal
    ledger: Ledger
    host: Host
    inbox: Inbox
    restarts: Restarts
    source: Source
    recorders: dict[str, Recorders]
    intake: Intake
    feed: Feed
    team: Team
    training: Training
    exam: Exam
    losses: dict[str, dict[str, float]]
    digests: dict[str, str]
    peaks: dict[str, int]

    def replaced(self) -> int:
        """Return the number of actors that were replaced."""

    def fail(self, reason: str) -> None:
        """Mark the run as failed."""
