"""Follow each lost process through the journal, to tell whether the run recovered."""

from __future__ import annotations

from dataclasses import dataclass

from workflow.monitor.run_stats import one_line, sanitise, step_of
from workflow.state.journal import Event
from workflow.state.liveness import RunStatus

MAX_LISTED = 500


@dataclass
class LostProcess:
    """One failure. Steps are training steps."""

    name: str
    t: float
    step: int
    why: str
    replaced_step: int | None = None
    lost_frames: int = 0

    def outcome(self, steps: int, status: RunStatus) -> str:
        """Say how it ended, given the run's current number of steps and its status."""
        has_failed = status.over and status.state in ("failed", "lost")
        if self.replaced_step is not None:
            replaced = f"it was replaced at step {self.replaced_step}"
            if steps > self.replaced_step:
                return f"Recovered: {replaced}, and training went on."
            if has_failed:
                return f"Not recovered: {replaced}, but no further step was taken."
            return f"{'Recovered' if status.over else 'Recovering'}: {replaced}."
        went_on = steps > self.step
        if not status.over:
            return "Not replaced so far" + ("; training goes on." if went_on else ".")
        if went_on and not has_failed:
            return "Not replaced: training went on without it."
        return "Not recovered." if has_failed else "Not replaced: the run was ending."


class LostProcesses:
    """The first `MAX_LISTED` failures of a run, oldest first."""

    def __init__(self) -> None:
        self.listed: list[LostProcess] = []

    def lose(self, event: Event, steps: int) -> None:
        if len(self.listed) < MAX_LISTED:
            name = process_name(event)
            why = one_line(event.get("why") or "").removeprefix(f"{name}: ").rstrip(".")
            self.listed.append(LostProcess(name, event["t"], step_of(event) or steps, why))
            if name.startswith("window-"):  # replaced at once, without an event
                self.join(name, steps)

    def join(self, name: str, steps: int) -> None:
        for lost in self.listed:
            if lost.name == name and lost.replaced_step is None:
                lost.replaced_step = max(steps, lost.step)

    def lose_frame(self, by: object) -> None:
        """Count a frame towards the failure of the process that should have read it."""
        for lost in reversed(self.listed):
            if lost.name == by:
                lost.lost_frames += 1
                return


def process_name(event: Event) -> str:
    """Return the process that an event such as `learner/lost` or `producer/start` is about."""
    kind = event["event"].partition("/")[0]
    return sanitise(event.get("learner") or event.get("node") or kind, 40)
