"""Turn the driver's journal events into one mapping of metrics per step."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from workflow.monitor.step_loss import Terms, micro_batch_of, step_loss
from workflow.state.journal import ROLLBACKS, Event, number

Metrics = dict[str, float]


class StepMetrics:
    """Collects the losses of a step until its update is journaled."""

    def __init__(self) -> None:
        self._losses: dict[int, dict[str, list[Terms]]] = {}  # by step and micro-batch
        self._rates: dict[int, float] = {}

    def pending(self) -> bool:
        """Return whether a step is incomplete."""
        return bool(self._losses)

    def take(self, event: Event) -> tuple[int, Metrics] | None:
        """Return a step and its metrics, if the event completes any."""
        name, step = event["event"], event.get("step")
        if name in ROLLBACKS:
            self._losses.clear()
        elif not isinstance(step, int):
            return None
        elif name == "learner/loss":
            parts = self._losses.setdefault(step, {})
            parts.setdefault(micro_batch_of(event), []).append(_terms(event))
        elif name == "learner/lr" and (rate := number(event.get("value"))) is not None:
            self._rates = {step: rate}
        elif name == "reduce/update":
            found = _named("train", step_loss(self._losses.get(step, {}).values()))
            self._losses = {s: parts for s, parts in self._losses.items() if s > step}
            return step, found | ({"train/lr": self._rates[step]} if step in self._rates else {})
        elif name == "learner/heldout_loss":
            return step, _named("validation", _terms(event))
        elif name == "callback/numbers":
            return step, numbers_in(event.get("terms") or {}, "callbacks/")
        elif name == "validation/baselines":
            fields = {k: v for k, v in event.items() if k not in ("t", "step", "busy_s")}
            return step, numbers_in(fields, "validation/baselines/")
        return None


def flatten(
    values: Mapping[str, Any], prefix: str = "", joint: str = "."
) -> Iterator[tuple[str, Any]]:
    """Yield the leaves of nested mappings, with their joined keys."""
    for key, value in values.items():
        if isinstance(value, Mapping) and value:
            yield from flatten(value, f"{prefix}{key}{joint}", joint)
        else:
            yield f"{prefix}{key}", value


def numbers_in(values: Mapping[str, Any], prefix: str) -> Metrics:
    """Return the numbers of nested mappings, by path."""
    found = ((name, number(value)) for name, value in flatten(values, prefix, "/"))
    return {name: value for name, value in found if value is not None}


def _terms(event: Event) -> Terms:
    return numbers_in({**(event.get("terms") or {}), "total": event.get("value")}, "")


def _named(area: str, terms: Terms) -> Metrics:
    return {f"{area}/loss" + ("" if n == "total" else f"/{n}"): v for n, v in terms.items()}
