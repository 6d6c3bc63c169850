"""Read a run's step count and held-out losses without parsing its whole journal."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

from workflow.monitor.overview import RunOverview
from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.run_stats import step_of
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.state.journal import ROLLBACKS, as_int, number, run_file
from workflow.state.journal_reader import EventSearch, events_reversed
from workflow.state.liveness import read_summary

HELD_OUT = "learner/heldout_loss"
BASELINES = "validation/baselines"
ROLLOUT = "validation/rollout"
STEPS = ("reduce/update", "dataset/step")
SEARCH_BYTES = 2**25  # a longer journal has snapshots, which are faster than a search


@dataclass(frozen=True, kw_only=True)
class RunScores:
    """The validation results; None without any. `best` is among those on the last `sample_set`."""

    steps: int = 0
    best: float | None = None
    best_step: int | None = None
    last: float | None = None
    vrmse: float | None = None
    useful_steps: int | None = None  # for which a rollout beats persistence
    in_range: str | None = None
    sample_set: float | None = None


class ScoreReader:
    """Reads the scores of one run, which may still be running."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._overview = folder, OverviewReader(folder)

    def read(self) -> RunScores:
        """Return the scores without rolled-back steps; raise OSError for an unreadable journal."""
        file = run_file(self._folder)  # not in advance: it depends on whether journal/ exists
        if not file.exists():
            return RunScores()
        if file.stat().st_size <= SEARCH_BYTES:
            overview = RunOverview()
            search = EventSearch(file, file.stat().st_size)
            for name in (HELD_OUT, BASELINES, ROLLOUT):
                for event in chain(*search.batches(name)):
                    overview.take(event)
        else:
            self._overview.read()
            overview = self._overview.overview
        summary = read_summary(self._folder) or {}
        steps = as_int(summary.get("training_steps"))
        best, best_step = _best_checkpoint(summary) or overview.lowest or (None, None)
        verdict = overview.tally.rollout_verdict()
        return RunScores(
            useful_steps=verdict.useful_steps if verdict else None,
            in_range=_in_range(verdict) if verdict else None,
            steps=_steps_taken(file) if steps is None else steps,
            best=best,
            best_step=best_step,
            last=overview.tally.held_out.last,
            vrmse=overview.vrmse,
            sample_set=overview.validated.get("sample_set"),
        )


def _best_checkpoint(summary: Mapping[str, Any]) -> tuple[float | None, int | None] | None:
    """Return the loss and step of the checkpoint that `keep_best` has chosen by its loss."""
    best = summary.get("best")
    if isinstance(best, dict) and "criterion" not in best:
        return number(best.get("loss")), step_of(best)
    return None


def _in_range(verdict: RolloutVerdict) -> str:
    """Return text that begins with the number of steps, by which the page sorts it."""
    ending = ", then diverges" if verdict.leaves_range else " or more"
    return f"{verdict.steps_in_range}{ending}"


def _steps_taken(file: Path) -> int:
    for _, event in events_reversed(file, (*STEPS, *ROLLBACKS)):
        if (step := step_of(event)) is not None:
            return step if event["event"] in ROLLBACKS else step + 1  # a rollback names the next
    return 0
