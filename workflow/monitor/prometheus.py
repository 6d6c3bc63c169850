"""Export run metrics in the Prometheus text format (0.0.4). `METRICS` lists them."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import get_args, get_type_hints

from prometheus_client import Metric, generate_latest

from workflow.data.types import StreamState
from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.run_stats import RunStats
from workflow.state.liveness import RunStatus

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
RUN_STATES = get_args(get_type_hints(RunStatus)["state"])
METRICS = {  # name -> (type, help text)
    "billow_run_state": ("gauge", "1 for the state that the run is in, 0 for the others"),
    "billow_last_event_timestamp_seconds": ("gauge", "Unix time of the newest journal line"),
    "billow_stream_state": ("gauge", "1 for the state that the stream is in, 0 for the others"),
    "billow_stream_iteration": ("gauge", "Latest simulation iteration received"),
    "billow_stream_bytes_total": ("counter", "Bytes available, read, and kept as samples"),
    "billow_boxes_produced_total": ("counter", "Frames reported by the producer"),
    "billow_boxes_seen_total": ("counter", "Frames received from the stream"),
    "billow_boxes_lost_total": ("counter", "Frames lost in transit"),
    "billow_boxes_dropped_total": ("counter", "Frames dropped, by stage"),
    "billow_samples_total": ("counter", "Samples inserted into replay"),
    "billow_replay_samples": ("gauge", "Samples in replay, by shard and buffer"),
    "billow_training_steps_total": ("counter", "Training steps taken"),
    "billow_updates_skipped_total": ("counter", "Training steps that gave no update"),
    "billow_offers_late_total": ("counter", "Gradients that arrived after the timeout"),
    "billow_loss": ("gauge", "Latest training and validation loss"),
    "billow_backward_transfer": ("gauge", "Below 0: earlier simulation time is being forgotten"),
    "billow_learners": ("gauge", "Active learners"),
    "billow_suspect": ("gauge", "1 for each suspected Byzantine learner"),
    "billow_restarts_total": ("counter", "Processes that were lost and replaced"),
}

Labels = Mapping[str, str]


def format_metrics(tally: RunStats, state: RunStatus, *, run: str) -> str:
    """Format all available metrics, each with the label `run`."""
    families: dict[str, Metric] = {}
    for name, labels, value in _samples(tally, state):
        kind, meaning = METRICS[name]
        family = families.setdefault(name, Metric(name.removesuffix("_total"), meaning, kind))
        family.add_sample(name, {"run": run, **labels}, float(value))
    return generate_latest(_Snapshot(list(families.values()))).decode()


@dataclass
class _Snapshot:
    """A Prometheus collector with fixed values."""

    families: list[Metric]

    def collect(self) -> list[Metric]:
        return self.families


class MetricsEndpoint:
    """Serves scrapes of one run, reading the journal incrementally.

    `render()` returns a response body of type `CONTENT_TYPE` and is thread-safe.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = Path(folder)
        self._lock = threading.Lock()
        self._reader = OverviewReader(self._folder)

    def render(self) -> str:
        with self._lock:
            self._reader.read()
            view, run = self._reader.view, self._folder.resolve().name
            return format_metrics(view.tally, view.state(time.time()), run=run)


def _samples(tally: RunStats, state: RunStatus) -> Iterator[tuple[str, Labels, float]]:
    """Yield (name, labels, value) grouped by name, omitting unknown values."""
    for known in RUN_STATES:
        yield "billow_run_state", {"state": known}, known == state.state
    if tally.last_t is not None:
        yield "billow_last_event_timestamp_seconds", {}, tally.last_t
    for stream in StreamState:
        words = stream.value.replace("_", " ")
        there = words == tally.stream_state and not (state.over and stream is StreamState.RUNNING)
        yield "billow_stream_state", {"state": stream.value}, there
    if tally.iteration is not None:
        yield "billow_stream_iteration", {}, tally.iteration
    for what, size in vars(tally.bytes).items():
        yield "billow_stream_bytes_total", {"what": what}, size
    yield "billow_boxes_produced_total", {}, tally.produced
    yield "billow_boxes_seen_total", {}, tally.seen
    yield "billow_boxes_lost_total", {}, tally.lost
    for who, boxes in sorted(tally.dropped.items()):
        yield "billow_boxes_dropped_total", {"by": who}, boxes
    yield "billow_samples_total", {}, tally.samples
    for part, (reservoir, now) in sorted(tally.fill.items()):
        yield "billow_replay_samples", {"part": str(part), "buffer": "reservoir"}, reservoir
        yield "billow_replay_samples", {"part": str(part), "buffer": "now"}, now
    yield from _training_samples(tally, 0 if state.over else len(tally.learners))


def _training_samples(tally: RunStats, learners: int) -> Iterator[tuple[str, Labels, float]]:
    yield "billow_training_steps_total", {}, tally.steps
    yield "billow_updates_skipped_total", {}, tally.skipped
    yield "billow_offers_late_total", {}, tally.late
    for data, curve in (("training", tally.loss), ("held_out", tally.held_out)):
        if curve.last is not None:
            yield "billow_loss", {"data": data}, curve.last
    transfer = tally.forgetting.backward_transfer()
    if transfer is not None:
        yield "billow_backward_transfer", {}, transfer
    yield "billow_learners", {}, learners
    for learner in sorted(tally.suspects):
        yield "billow_suspect", {"learner": learner}, 1
    yield "billow_restarts_total", {}, tally.restarts
