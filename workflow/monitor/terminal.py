"""Render run statistics as a terminal table or as plain text."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from workflow.monitor.curve import Sparkline
from workflow.monitor.run_stats import RunStats, numbers, one_line, sanitise
from workflow.scoring.cost import StepCost
from workflow.state.divergence import describe_divergence
from workflow.state.journal import Event, as_int, number
from workflow.state.liveness import LivenessMonitor, RunStatus, read_summary
from workflow.state.simulation_wait import describe_wait

if TYPE_CHECKING:
    from rich.console import RenderableType

COLOURS = {
    "running": "green",
    "waiting": "yellow",
    "ended": "green",
    "stopped": "yellow",
    "failed": "red",
    "diverged": "red",
    "lost": "red",
}
DETAILS = ("data", "forgetting", "weights", "summary")  # rows that a brief view omits
ROUTINE = ("/join", "/start", "reduce/group", "stream/state", "checkpoint/written")  # and events


class LiveView:
    """The view of one run. Feed it events in time order; malformed values are tolerated."""

    def __init__(self, folder: Path) -> None:
        self._folder = Path(folder)
        self._liveness = LivenessMonitor(folder)
        self.tally = RunStats()

    def feed(self, event: Event) -> str | None:
        """Process an event, and return a line to display if it is notable."""
        return self.tally.add(event)

    def take(self, events: Iterable[Event]) -> list[str]:
        """Process events and return the lines for the notable ones."""
        return [line for line in map(self.feed, events) if line is not None]

    def state(self, now: float) -> RunStatus:
        """Return the run's status at Unix time `now`, with the reason for any wait at the start."""
        status = self._liveness.state(now)
        if status.state == "running" and (awaited := self.tally.awaited()):
            return replace(status, why=f"waiting for {awaited}")
        return status

    def one_line(self) -> str:
        """Return the run's progress as one plain line."""
        state = self.state(time.time())
        tally = self.tally.final(read_summary(self._folder)) if state.over else self.tally
        parts = [
            state.word,
            f"stream {tally.stream_state}",
            f"{tally.noun}s {tally.seen}" + (f" ({tally.lost} lost)" if tally.lost else ""),
            f"samples {tally.samples}",
            f"steps {tally.steps}",
            f"loss {_number(tally.loss_scale.at(tally.steps, tally.loss.last))}",
            f"validation loss {_number(tally.held_out.last)}",
            f"learners {len(tally.learners)}",
        ]
        if tally.restarts:
            parts.append(f"restarts {tally.restarts}")
        if tally.suspects:
            parts.append(f"suspects {', '.join(sorted(tally.suspects))}")
        if state.state == "waiting" or (state.state == "running" and tally.awaited()):
            parts.append(one_line(state.why))
        return " | ".join(parts)

    def lines(self) -> list[str]:
        """Return the view as plain lines, for a pipe or a file."""
        rows = [f"{label}: {text}" for label, text in self.rows()]
        rows += [f"warning: {line}" for line in self.tally.warnings.lines()]
        return rows + [f"  {note}" for note in self.tally.notes]

    def render(self, *, brief: bool = False) -> RenderableType:
        """Render the view for a terminal; if `brief`, without details and warnings."""
        from rich.console import Group  # `billow status` does without Rich
        from rich.table import Table
        from rich.text import Text

        table = Table.grid(padding=(0, 2))
        table.add_column(style="bold", no_wrap=True)
        table.add_column(overflow="fold")
        state = self.state(time.time())
        colour = COLOURS[state.word]
        curves = {"loss": self.tally.loss, "validation loss": self.tally.held_out}
        for label, text in self.rows():
            if brief and label in DETAILS:
                continue
            table.add_row(Text(label), Text(text, style=colour if label == "state" else ""))
            if label in curves and len(curves[label]) > 1:
                table.add_row(Text(""), Sparkline(curves[label].values, "cyan"))
        for line in [] if brief else self.tally.warnings.lines():
            table.add_row(Text("warning"), Text(line, style="yellow"))
        notes = [
            Text(note, style="dim", overflow="fold", no_wrap=False)
            for note in self.tally.notes
            if not (brief and any(event in note for event in ROUTINE))
        ]
        return Group(table, *notes)

    def rows(self, state: RunStatus | None = None) -> Iterator[tuple[str, str]]:
        """Yield the view as (label, text) pairs, by default with the run's own status."""
        state = state or self.state(time.time())
        summary = read_summary(self._folder) if state.over else None
        tally = self.tally.final(summary) if state.over else self.tally
        yield "state", f"{state.word}: {one_line(state.why)}{_format_duration(tally)}"
        if state.state == "running" and (remaining := tally.remaining.words()):
            yield "remaining", remaining
        yield "stream", ("last known: " if state.over else "") + tally.stream_words()
        if tally.ensemble.total:
            yield "ensemble", tally.ensemble.words()
        yield f"{tally.noun}s", tally.frame_words()
        yield "data", str(tally.bytes)
        if tally.plasma:
            yield "plasma", tally.plasma
        yield "samples", tally.sample_words()
        yield "training", tally.training_words()
        is_stalled = state.state == "waiting"  # the next two rows would name an earlier cause
        if tally.bottleneck and not is_stalled:
            yield "bottleneck", tally.bottleneck
        wait = describe_wait((summary or {}).get("simulation_wait")) or tally.simulation_wait
        if wait and not is_stalled:
            yield "simulation", wait
        scaled = tally.loss_scale.at
        yield (
            "loss",
            _format_curve(scaled(0, tally.loss.first), scaled(tally.steps, tally.loss.last)),
        )
        untrained = number((summary or {}).get("loss_first"))
        first = tally.held_out.first if untrained is None else untrained
        yield "validation loss", _format_curve(first, tally.held_out.last)
        if tally.baselines:
            yield "baselines", ". ".join(tally.baselines.values())
        if verdict := tally.rollout_verdict():
            yield "rollouts", sanitise(" ".join(verdict.sentences()), 1000)
        if cost := StepCost.from_stored((summary or {}).get("cost")):
            yield "cost", sanitise(" ".join(cost.sentences()), 1000)
        if tally.remedy:
            yield "remedy", tally.remedy
        yield "forgetting", tally.forgetting_words()
        yield "learners", tally.learner_words("at the end" if state.over else "alive")
        if tally.suspects:
            yield "suspects", "; ".join(f"{n}: {why}" for n, why in sorted(tally.suspects.items()))
        if tally.digests.words():
            yield "weights", tally.digests.words()
        if tally.checkpoint:
            yield "checkpoint", tally.checkpoint
        best = tally.best or numbers((summary or {}).get("best"))
        if (step := as_int(best.get("step"))) is not None:
            yield "best checkpoint", f"step {step}, {tally.criterion} {_number(best.get('loss'))}"
        if summary is not None:
            yield "summary", _format_summary(summary, tally.noun)
        if message := describe_divergence(summary):
            yield "divergence", sanitise(message)


def _format_summary(summary: dict[str, Any], noun: str) -> str:
    first, last = summary.get("loss_first"), summary.get("loss_last")
    words = [
        f"validation loss {_number(first)} untrained -> {_number(last)}",
        f"{sanitise(summary.get('training_steps', '?'))} training steps",
        f"{sanitise(summary.get('samples', '?'))} samples",
        f"{noun}s {sanitise(summary.get('frames_seen', '?'))} of "
        f"{sanitise(summary.get('frames_produced', '?'))} seen",
        "ledger closed" if summary.get("ledger_closed") is True else "ledger NOT closed",
    ]
    return ", ".join(words)


def _format_curve(first: float | None, last: float | None) -> str:
    return "not measured yet" if last is None else f"{_number(first)} -> {_number(last)}"


def _number(value: object) -> str:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return f"{value:.4g}"
    return "-"


def _format_duration(tally: RunStats) -> str:
    if tally.first_t is None or tally.last_t is None:
        return ""
    return f", {tally.last_t - tally.first_t - tally.paused_s:.0f} s of events"
