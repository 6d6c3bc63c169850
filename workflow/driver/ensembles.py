"""Connect an ensemble to its run: where it continues, and the losses that guide its design."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from workflow.config.loader import Config
from workflow.driver.checkpoints.resume import LoadedCheckpoint
from workflow.ensemble.adaptive import LOSS
from workflow.ensemble.history import REWIND, journal_path, read_history
from workflow.errors import CheckpointError
from workflow.state.journal import Journal
from workflow.types import Key


def rewind(config: Config, folder: Path, saved: LoadedCheckpoint | None) -> None:
    """Make a resumed ensemble continue after the last iteration that the checkpoint covers."""
    if config.source.ensemble is None or saved is None:
        return
    after = saved.position[1]
    if len(read_history(folder).owners) <= after:
        raise CheckpointError(
            f"{journal_path(folder)} is missing or ends before the checkpoint, so the progress of "
            "the members is unknown. Restore it, or resume from an earlier checkpoint."
        )
    with Journal(journal_path(folder), source="ensemble") as journal:
        journal.write(REWIND, after=after)


def loss_listener(
    config: Config, journal: Journal
) -> Callable[[Sequence[Key], float], None] | None:
    """Return a function that passes a micro-batch's loss to the design, if that is adaptive."""
    if config.source.ensemble is None or config.source.ensemble.design != "adaptive":
        return None

    def write(samples: Sequence[Key], loss: float) -> None:
        journal.write(LOSS, loss=loss, iterations=[iteration for _, iteration, _ in samples])

    return write
