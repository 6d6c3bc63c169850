"""The view of a run that checkpointing, resuming and the summary depend on."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from workflow.config import Config
from workflow.exam import Exam
from workflow.feed import Feed
from workflow.graph import Host
from workflow.inbox import Inbox, Restarts
from workflow.intake import Intake
from workflow.journal import Journal
from workflow.ledger import Ledger
from workflow.plan import Plan
from workflow.recorders import Recorders
from workflow.sources import Source
from workflow.team import Team
from workflow.training import Training


class RunContext(Protocol):
    """The components and results of a run; implemented by `workflow.run.Run`.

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
