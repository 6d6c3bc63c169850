"""What the terminal, the metrics and the report show of a run, in a size that does not grow."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from workflow.monitor.curve import BoundedCurve
from workflow.monitor.lost_processes import LostProcesses, process_name
from workflow.monitor.run_stats import RunStats, numbers, sanitise, step_of
from workflow.state.journal import ACTORS, Event, as_int, number

CURVES = 64  # per chart
PROCESSES = (*ACTORS.values(), "producer", "recorder")
FAULTS = tuple(f"{process}/lost" for process in PROCESSES)
JOINS = ("producer/start", *(f"{process}/join" for process in PROCESSES))
NOTES = 200  # kept from the start of a run, and as many from its end
PICTURES = 4  # kinds of image per event name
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
        curves: By event name, then by learner, stream or term.
        pictures: The latest event of each kind of image, by event name and image name.
        lost: The processes that failed.
        validation_sizes: The samples of the first and of the latest validation.
        changes: Each step from which the validation loss means something else, and why.
        validated: The fields of `CHANGES` at the latest validation.
        lowest: The lowest validation loss since they last changed, and its step.
        vrmse: The latest one.
    """

    def __init__(self) -> None:
        self.tally = RunStats()
        self.curves: dict[str, dict[str, BoundedCurve]] = {}
        self.pictures: dict[str, dict[str, Event]] = {}
        self.lost = LostProcesses()
        self.validation_sizes: tuple[int, int] | None = None
        self.changes: list[tuple[float, str]] = []
        self.validated: dict[str, float | None] = {}
        self.lowest: tuple[float, int] | None = None
        self.vrmse: float | None = None
        self._first_notes: list[str] = []
        self._last_notes: deque[str] = deque(maxlen=NOTES)
        self._notes = 0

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
        if (note := self.tally.add(event)) is not None:
            (self._first_notes if self._notes < NOTES else self._last_notes).append(note)
            self._notes += 1
        if (take := _TAKE.get(event["event"])) is not None:
            take(self, event)
        return note

    def withdraw(self, event: Event) -> None:
        """Subtract an event of an iteration that a resumed run reads again."""
        self.tally.withdraw(event)

    def notes(self) -> list[str]:
        """Return the notable events, omitting the middle of a long list."""
        left_out = self._notes - len(self._first_notes) - len(self._last_notes)
        gap = [f"... {left_out} more, in the journal ..."] if left_out else []
        return [*self._first_notes, *gap, *self._last_notes]

    def _add(self, event: Event, name: object, x: float | None, y: float | None) -> None:
        if x is None or y is None or name is None:
            return
        kind = event["event"]
        if kind not in self.curves:
            self.curves[kind] = {}
        curves = self.curves[kind]
        name = sanitise(name, 60)
        if name not in curves:
            if len(curves) >= CURVES:
                return
            curves[name] = BoundedCurve()
        curves[name].add(x, y)

    def _loss(self, event: Event) -> None:
        self._add(event, event.get("learner"), step_of(event), number(event.get("value")))

    def _held_out_loss(self, event: Event) -> None:
        step = step_of(event)
        self._add(event, "validation", step, number(event.get("value")))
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

    def _terms(self, event: Event) -> None:
        for term, value in numbers(event.get("terms")).items():
            self._add(event, term, step_of(event), value)

    def _iteration(self, event: Event) -> None:
        since_s = event["t"] - (self.tally.first_t or 0.0)
        self._add(event, event.get("stream"), since_s, step_of(event))

    def _picture(self, event: Event) -> None:
        if "name" in event:
            pictures = self.pictures.setdefault(event["event"], {})
            pictures[str(event["name"])] = event
            if len(pictures) > PICTURES:
                del pictures[max(pictures)]

    def _fault(self, event: Event) -> None:
        self.lost.lose(event, self.tally.steps)

    def _join(self, event: Event) -> None:
        self.lost.join(process_name(event), self.tally.steps)

    def _reach(self, event: Event) -> None:
        self.lost.join("producer", self.tally.steps)

    def _frame_lost(self, event: Event) -> None:
        self.lost.lose_frame(event.get("by"))


_TAKE: dict[str, Callable[[RunOverview, Event], None]] = {
    "learner/loss": RunOverview._loss,
    "learner/heldout_loss": RunOverview._held_out_loss,
    "validation/baselines": RunOverview._baselines,
    "forgetting/loss": RunOverview._terms,
    "physics/fields": RunOverview._terms,
    "stream/iteration": RunOverview._iteration,
    "physics/picture": RunOverview._picture,
    "learner/picture": RunOverview._picture,
    "stream/reach": RunOverview._reach,
    "frame/lost": RunOverview._frame_lost,
    **dict.fromkeys(JOINS, RunOverview._join),
    **dict.fromkeys(FAULTS, RunOverview._fault),
}
