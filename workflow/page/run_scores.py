"""Read a run's step count and held-out losses without parsing its whole journal."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.run_stats import step_of
from workflow.state.journal import ROLLBACKS, Event, RollbackFilter, decode, number, run_file
from workflow.state.journal_reader import events_reversed

HELD_OUT = "learner/heldout_loss"
STEPS = ("reduce/update", "dataset/step")
SEARCH_BYTES = 2**25  # a longer journal has snapshots, which are faster than a search
BLOCK_BYTES = 2**18


@dataclass(frozen=True, kw_only=True)
class RunScores:
    """The lowest and the latest point of the held-out loss; None without validation."""

    steps: int = 0
    best: float | None = None
    best_step: int | None = None
    last: float | None = None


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
            found = ((step_of(e), number(e.get("value"))) for e in _search(file, HELD_OUT))
            points = [(loss, step) for step, loss in found if step is not None and loss is not None]
            last = points[-1][0] if points else None
        else:
            self._overview.read()
            overview = self._overview.overview
            curves = [c.sorted_points() for c in overview.curves.get(HELD_OUT, {}).values()]
            points = [(float(y), int(x)) for xs, ys in curves for x, y in zip(xs, ys, strict=True)]
            last = overview.tally.held_out.last
        best, best_step = min((p for p in points if math.isfinite(p[0])), default=(None, None))
        return RunScores(steps=_steps_taken(file), best=best, best_step=best_step, last=last)


def _steps_taken(file: Path) -> int:
    for _, event in events_reversed(file, (*STEPS, *ROLLBACKS)):
        if (step := step_of(event)) is not None:
            return step if event["event"] in ROLLBACKS else step + 1  # a rollback names the next
    return 0


def _search(file: Path, name: str) -> Iterator[Event]:
    """Yield the events of one name, parsing no other lines."""
    undone, text, at = RollbackFilter.of(file), name.encode(), 0
    with file.open("rb") as lines:
        while block := lines.read(BLOCK_BYTES) + lines.readline():
            end = 0
            while (place := block.find(text, end)) >= 0:
                begin = block.rfind(b"\n", 0, place) + 1
                end = block.find(b"\n", place) + 1 or len(block)
                event = decode(block[begin:end])[0]
                if event and event["event"] == name and not undone.undoes(at + begin, event):
                    yield event
            at += len(block)
