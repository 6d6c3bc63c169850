"""Connect an ensemble to its run: where it continues, and the losses that guide its design."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from workflow.config.loader import Config
from workflow.data.types import Key
from workflow.driver.checkpoints.resume import LoadedCheckpoint
from workflow.errors import CheckpointError
from workflow.ingest.ensemble.history import REWIND, journal_path, read_history
from workflow.ingest.ensemble.steering import LOSS
from workflow.state.journal import Journal
from workflow.training.replay.batch_scheduler import LossListener


def rewind(config: Config, folder: Path, saved: LoadedCheckpoint | None) -> None:
    """Make a resumed ensemble continue after the last iteration that the checkpoint covers."""
    if config.source.ensemble is None or saved is None:
        return
    after = -1 if saved.unfit_samples else saved.position[1]
    if len(read_history(folder).owners) <= after:
        raise CheckpointError(
            f"{journal_path(folder)} is missing or ends before the checkpoint, so the progress of "
            "the members is unknown. Restore it, or resume from an earlier checkpoint."
        )
    with Journal(journal_path(folder), source="ensemble") as journal:
        journal.write(REWIND, after=after)


def loss_listener(config: Config, journal: Journal, *, inline: bool) -> LossListener | None:
    """Return a function that passes a micro-batch's losses to the design, if that is steered."""
    if config.source.ensemble is None or not config.source.ensemble.is_steered:
        return None

    def write(samples: Sequence[Key], loss: float | Sequence[float]) -> None:
        fields = {"losses" if isinstance(loss, Sequence) else "loss": loss}
        journal.write(LOSS, iterations=[iteration for _, iteration, _ in samples], **fields)
        if inline:
            journal.size()  # flushes, so that the design does not depend on timing

    return write
