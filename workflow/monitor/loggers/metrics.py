"""Turn the driver's journal events into the entries that loggers receive."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from workflow.monitor.loggers.progress import Entry
from workflow.monitor.step_loss import Terms, micro_batch_of, step_loss
from workflow.state import images
from workflow.state.journal import ROLLBACKS, Event, number

Metrics = dict[str, float]

RESULTS = (
    "loss_first",
    "loss_last",
    "best",
    "training_steps",
    "samples",
    "frames_lost",
    "restarts",
    "updates_skipped",
    "wall_s",
)


class StepMetrics:
    """Collects the losses of a step until its update is journaled, for `every` n-th step."""

    def __init__(self, every: int = 1) -> None:
        self._every = every
        self._losses: dict[int, dict[str, list[Terms]]] = {}  # by step and micro-batch
        self._rates: dict[int, float] = {}

    def pending(self) -> bool:
        """Return whether a step is incomplete."""
        return bool(self._losses)

    def take(self, event: Event) -> Entry | None:
        """Return the metrics or the image that an event completes, if any."""
        name, step = event["event"], event.get("step")
        if name in ROLLBACKS:
            self._losses.clear()
        if not isinstance(step, int):
            return None
        if name == images.EVENT:
            image = _encodable(f"callbacks/{event['name']}"), event["file"]
            return Entry(event["t"], step, {}, image)
        metrics = self._metrics(event, step)
        return Entry(event["t"], step, metrics) if metrics else None

    def _metrics(self, event: Event, step: int) -> Metrics:
        name = event["event"]
        if name == "learner/loss":
            parts = self._losses.setdefault(step, {})
            parts.setdefault(micro_batch_of(event), []).append(_terms(event))
        elif name == "learner/lr" and (rate := number(event.get("value"))) is not None:
            self._rates = {step: rate}
        elif name == "reduce/update":
            found = _named("train", step_loss(self._losses.get(step, {}).values()))
            self._losses = {s: parts for s, parts in self._losses.items() if s > step}
            if step % self._every == 0:
                return found | ({"train/lr": self._rates[step]} if step in self._rates else {})
        elif name == "learner/heldout_loss":
            return _named("validation", _terms(event))
        elif name == "callback/numbers":
            return numbers_in(event.get("terms") or {}, "callbacks/")
        elif name == "validation/baselines":
            scores = {"model": event.get("value"), "floor": event.get("floor")}
            scores |= event.get("baselines") or {}
            return numbers_in(scores, f"validation/baselines/{event.get('metric')}/")
        return {}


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
    return {_encodable(name): value for name, value in found if value is not None}


def summary_metrics(summary: Mapping[str, Any]) -> Metrics:
    """Return the few results by which runs are compared."""
    return numbers_in({key: summary.get(key) for key in RESULTS}, "summary/")


def _encodable(name: str) -> str:
    return name.encode(errors="backslashreplace").decode()


def _terms(event: Event) -> Terms:
    return numbers_in({**(event.get("terms") or {}), "total": event.get("value")}, "")


def _named(area: str, terms: Terms) -> Metrics:
    return {f"{area}/loss" + ("" if n == "total" else f"/{n}"): v for n, v in terms.items()}
