"""Decide whether what a reader has counted is still valid after a later rollback."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from workflow.migrations.journals import iterations_ahead
from workflow.state.journal import REPEAT, STEP_EVENTS, Event, number

ITERATIONS = 512  # the newest ones, whose events can be withdrawn
COUNTED = frozenset(
    {"stream/iteration", "stream/regime", "stream/bytes", "frame/dropped", "frame/lost"}
)
FIELDS = ("event", "source", "value", "terms", "by", "why", "held_out")  # that readers count
OF_STEPS = frozenset(STEP_EVENTS)


class RollbackMarks:
    """Remembers as much of the driver's events as a rollback can depend on.

    A resume also undoes the events of iterations that were read ahead of its checkpoint. They may
    be far back in the journal, so they are kept here for the reader to subtract.
    """

    def __init__(self, state: Mapping[str, Any] | None = None) -> None:
        self._step: float = state["step"] if state else -math.inf  # the highest training step
        self._older: dict[str, float] = dict(state["older"]) if state else {}  # highest, by stream
        self._recent: dict[tuple[str, float], list[Event]] = {
            (stream, step): events for stream, step, events in (state["recent"] if state else ())
        }

    def state(self) -> dict[str, Any]:
        """Return the JSON-compatible argument of the constructor."""
        recent = [[*key, events] for key, events in self._recent.items()]
        return {"step": self._step, "older": self._older, "recent": recent}

    def add(self, event: Event) -> None:
        """Note an event that the reader has counted."""
        if (name := event["event"]) in OF_STEPS:
            if (step := number(event.get("step"))) is not None and step > self._step:
                self._step = step
        elif name in COUNTED and (step := number(event.get("step"))) is not None:
            kept = {field: event[field] for field in FIELDS if field in event}
            self._recent.setdefault((str(event.get("stream")), step), []).append(kept)
            if len(self._recent) > ITERATIONS:
                stream, step = next(iter(self._recent))
                del self._recent[stream, step]
                self._older[stream] = max(step, self._older.get(stream, step))

    def roll_back(self, rollback: Event, *, offset: int) -> list[Event] | None:
        """Return the events before `offset` to subtract, or None if more than these is undone."""
        if rollback["event"] == REPEAT:
            return [] if self._step < rollback["step"] else None
        stream = str(rollback.get("stream"))
        ahead = iterations_ahead(rollback, (step for _, step in self._recent))
        older = self._older.get(stream, -math.inf)
        if rollback["since"] < offset or any(step <= older for step in ahead):
            return None
        return [event for step in ahead for event in self._recent.pop((stream, step), ())]
