"""A run in the text format of Prometheus (version 0.0.4). `METRICS` has every name."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import get_args, get_type_hints

from prometheus_client import Metric, generate_latest

from workflow.monitor.run_stats import RunStats
from workflow.monitor.terminal import LiveView
from workflow.state.journal import RESUME
from workflow.state.journal_reader import tail
from workflow.state.liveness import RunStatus
from workflow.types import StreamState

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
RUN_STATES = get_args(get_type_hints(RunStatus)["state"])
METRICS = {  # name -> (type, what it is)
    "billow_run_state": ("gauge", "1 for the state that the run is in, 0 for the others"),
    "billow_last_event_timestamp_seconds": ("gauge", "Unix time of the newest journal line"),
    "billow_stream_state": ("gauge", "1 for the state that the stream is in, 0 for the others"),
    "billow_stream_iteration": ("gauge", "Newest iteration of the simulation that came"),
    "billow_stream_bytes_total": ("counter", "Data offered, read, and kept as samples"),
    "billow_boxes_produced_total": ("counter", "Boxes that the producer says it made"),
    "billow_boxes_seen_total": ("counter", "Boxes that came over the stream"),
    "billow_boxes_lost_total": ("counter", "Boxes that were lost on their way"),
    "billow_boxes_dropped_total": ("counter", "Boxes that were set aside, by whom"),
    "billow_samples_total": ("counter", "Samples given to replay"),
    "billow_replay_samples": ("gauge", "Samples in replay, by part and buffer"),
    "billow_training_steps_total": ("counter", "Training steps taken"),
    "billow_updates_skipped_total": ("counter", "Training steps that gave no update"),
    "billow_offers_late_total": ("counter", "Gradients that came after the deadline"),
    "billow_loss": ("gauge", "Newest loss, in training and on held-out data"),
    "billow_backward_transfer": ("gauge", "Below 0: earlier simulation time is being forgotten"),
    "billow_learners": ("gauge", "Learners that take part"),
    "billow_suspect": ("gauge", "1 for each learner that opposed the others"),
    "billow_restarts_total": ("counter", "Processes that were lost and replaced"),
}

Labels = Mapping[str, str]


def format_metrics(tally: RunStats, state: RunStatus, *, run: str) -> str:
    """All that is known of a run, with the label `run` on everything."""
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
    """Answers the scrapes of one run; each reads only what is new in the journal.

    For any server: `MetricsEndpoint(folder).answer()` is a body of type `CONTENT_TYPE`. Safe to
    call from several threads.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = Path(folder)
        self._lock = threading.Lock()
        self._begin()

    def _begin(self) -> None:
        self._view, self._tail = LiveView(self._folder), tail(self._folder)

    def answer(self) -> str:
        with self._lock:
            known = self._view.tally.first_t is not None
            for event in self._tail.each():
                if known and event["event"] == RESUME:
                    self._begin()  # a part of what was counted is undone
                    self._view.take(self._tail.each())
                    break
                self._view.feed(event)
            run = self._folder.resolve().name
            return format_metrics(self._view.tally, self._view.state(time.time()), run=run)


def _samples(tally: RunStats, state: RunStatus) -> Iterator[tuple[str, Labels, float]]:
    """(name, labels, value), those of one name together; what is not known is left out."""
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
