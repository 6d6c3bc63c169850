"""What the terminal, the metrics and the page share of a run, in a size that does not grow."""

from __future__ import annotations

import math
from collections.abc import Callable

from workflow.monitor.lost_processes import LostProcesses, process_name
from workflow.monitor.run_stats import RunStats, step_of
from workflow.state.journal import ACTORS, Event, as_int, number

PROCESSES = (*ACTORS.values(), "producer", "recorder")
FAULTS = tuple(f"{process}/lost" for process in PROCESSES)
JOINS = ("producer/start", *(f"{process}/join" for process in PROCESSES))
OTHER_SAMPLES = "other validation samples"
CHANGES = {
    "sample_set": OTHER_SAMPLES,
    "units": "other units",
    "samples": OTHER_SAMPLES,
}  # by field
MAX_CHANGES = 1000


class RunOverview:
    """Feed it events in time order; malformed values are tolerated.

    Attributes:
        tally: The counters.
        lost: The processes that failed.
        validation_sizes: The samples of the first and of the latest validation.
        changes: Each step from which the validation loss means something else, and why.
        validated: The fields of `CHANGES` at the latest validation.
        lowest: The lowest validation loss since they last changed, and its step.
        vrmse: The latest one.
    """

    def __init__(self) -> None:
        self.tally = RunStats()
        self.lost = LostProcesses()
        self.validation_sizes: tuple[int, int] | None = None
        self.changes: list[tuple[float, str]] = []
        self.validated: dict[str, float | None] = {}
        self.lowest: tuple[float, int] | None = None
        self.vrmse: float | None = None

    @property
    def faults(self) -> list[tuple[float, str]]:
        """The training step and a label of each process failure."""
        return [(float(lost.step), f"{lost.name} lost") for lost in self.lost.listed]

    def validation_note(self) -> str:
        """Say why the points of a validation curve are not all comparable, or return ""."""
        first, last = self.validation_sizes or (0, 0)
        if last > first:
            return f"the validation set grew from {first} to {last} samples"
        reasons = {reason for _, reason in self.changes}
        if OTHER_SAMPLES in reasons:
            return "the validation set changed during the run"
        return "the units of the validation loss changed during the run" if reasons else ""

    def take(self, event: Event) -> str | None:
        """Process an event, and return a line to display if it is notable."""
        note = self.tally.add(event)
        if (take := _TAKE.get(event["event"])) is not None:
            take(self, event)
        return note

    def withdraw(self, event: Event) -> None:
        """Subtract an event of an iteration that a resumed run reads again."""
        self.tally.withdraw(event)

    def _held_out_loss(self, event: Event) -> None:
        step = step_of(event)
        now = {key: number(event.get(key)) for key in CHANGES}
        changed = [key for key, before in self.validated.items() if now[key] != before]
        if changed and step is not None and len(self.changes) < MAX_CHANGES:
            self.changes.append((float(step), CHANGES[changed[0]]))
        self.validated = now
        if changed:
            self.lowest = None
        loss = number(event.get("value"))
        if loss is not None and step is not None and math.isfinite(loss):
            self.lowest = min(self.lowest or (loss, step), (loss, step))
        if samples := as_int(event.get("samples")):
            first = self.validation_sizes[0] if self.validation_sizes else samples
            self.validation_sizes = (first, samples)

    def _baselines(self, event: Event) -> None:
        if str(event.get("metric")).startswith("VRMSE"):  # other scores have their own events
            self.vrmse = number(event.get("value"))

    def _fault(self, event: Event) -> None:
        self.lost.lose(event, self.tally.steps)

    def _join(self, event: Event) -> None:
        self.lost.join(process_name(event), self.tally.steps)

    def _reach(self, event: Event) -> None:
        self.lost.join("producer", self.tally.steps)

    def _frame_lost(self, event: Event) -> None:
        self.lost.lose_frame(event.get("by"))


_TAKE: dict[str, Callable[[RunOverview, Event], None]] = {
    "learner/heldout_loss": RunOverview._held_out_loss,
    "validation/baselines": RunOverview._baselines,
    "stream/reach": RunOverview._reach,
    "frame/lost": RunOverview._frame_lost,
    **dict.fromkeys(JOINS, RunOverview._join),
    **dict.fromkeys(FAULTS, RunOverview._fault),
}
