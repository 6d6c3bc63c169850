"""The released ways to save and resume, which take the whole run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from workflow.driver.checkpoints import resume
from workflow.driver.checkpoints.checkpointer import Checkpointer
from workflow.driver.run import Run
from workflow.types import Key


class Keeper(Checkpointer):
    """The `Checkpointer` of a run that has been built."""

    def __init__(self, run: Run, resumed: Mapping[str, Any] | None = None) -> None:
        super().__init__(
            run.data_path,
            run.totals,
            inline=run.inline,
            plan=run.plan,
            folder=run.folder,
            training=run.training,
            callbacks=run.callbacks,
            has_ended=lambda: run.status == "ended",
            resumed=resumed,
        )


def restore(run: Run, saved: resume.LoadedCheckpoint) -> None:
    """Load the state of a checkpoint into a newly built run."""
    run.restore_data(saved)
    resume.restore_learners(run.data_path, run.training, run.plan, saved)


def forget(run: Run, saved: resume.LoadedCheckpoint, ahead: Iterable[Key] = ()) -> None:
    """See `resume.drop_unfinished_boxes`."""
    resume.drop_unfinished_boxes(run.data_path.driver, saved, ahead)


def count_gap(run: Run) -> None:
    """Call `resume.count_missed_iterations` if the run reads an external live stream."""
    if resume.is_external_live_stream(run.plan):
        resume.count_missed_iterations(run.data_path.driver, run.ingest.in_flight)
