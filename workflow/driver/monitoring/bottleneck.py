"""Divide the training time among the stages of a run, and name the one that limits it.

The learners' share is the time for which they have batches. The time for which they wait goes to
`batches` while samples are there, and otherwise to the readers: to the simulation if they are
idle, or to transfer and transforms in proportion to their measured times.

Stages on Ray overlap, so a stage that is idle for more than SLACK of its time is not the limit,
even if it has the largest share. Inline, they take turns, and the largest share is the limit.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Literal

from workflow.driver.context import DataContext
from workflow.driver.monitoring.backlog import BacklogMeter, Clocks
from workflow.state import simulation_wait
from workflow.state.bottleneck import EVENT, STAGES
from workflow.system.commands import spelled

log = logging.getLogger(__name__)

SLACK = 0.25
WARN_S = 30.0  # of a backlog that also takes most of an external simulation's time
EVERY_S = 5.0  # between two journal events


class BottleneckMeter:
    """Samples the state of the run loop.

    Args:
        run: The run, which need not be built yet.
        inline: Whether the readers and the replay shards run in the loop's thread.
        overlapping: Whether the learners compute while the other stages do.
    """

    def __init__(self, run: DataContext, *, inline: bool, overlapping: bool) -> None:
        self._run = run
        self._inline = inline
        self._overlapping = overlapping
        self.earlier: Mapping[str, float] = {}  # seconds by stage, before a resume
        self._timed = {"feed": 0.0, "produce": 0.0}
        self._first: dict[str, float] | None = None  # the counters after the first step
        self._last: dict[str, float] = {}  # and after the latest
        self._steps: int | None = None
        self._backlog = BacklogMeter(run.config, inline=self._inline)
        self._outputs = 0
        self._has_warned = False
        self._sampled: dict[str, float] = dict.fromkeys(
            ("learners", "batches", "upstream", "busy", "open", "full", "polling"), 0.0
        )
        self._states = ("learners", "full")  # of the learners and of the readers, since `_at`
        self._at = self._written_at = time.monotonic()

    def time(self, what: Literal["feed", "produce"], work: Callable[[], None]) -> None:
        """Call the batch scheduler or the producer, which in an inline run do their work here."""
        began = time.monotonic()
        work()
        self._timed[what] += time.monotonic() - began

    def turn(self, *, waiting: bool) -> None:
        """Note what the loop is about to wait for. `waiting`: the learners have no step."""
        run = self._run
        now = time.monotonic()
        states = self._learner_state(waiting), self._reader_state()
        for state in self._states:
            self._sampled[state] += now - self._at
        if states[0] == self._states[0] == "upstream":  # no step ran in between, even inline
            self._sampled["polling"] += now - self._at
        self._at = now
        self._states = states
        if self._steps is not None and self._steps != run.training.steps:
            in_flight = run.ingest.in_flight
            self._last = {
                **self._sampled,
                "now": now,
                "waited": run.training.waited_s,
                **self._timed,
                "transfer": in_flight.read_s,
                "transforms": in_flight.compute_s,
                "idle": in_flight.idle_s,
            }
            self._first = self._first or self._last
        self._steps = run.training.steps
        if run.ingest.in_flight.iterations != self._outputs:
            self._note_output(now)
        if now - self._written_at > EVERY_S:
            self.write()
            self._warn_of_backlog()

    def _note_output(self, now: float) -> None:
        ingest = self._run.ingest
        outputs = max(1, ingest.in_flight.iterations - self._outputs)
        self._outputs = ingest.in_flight.iterations
        clocks = Clocks(
            now=now,
            full=self._sampled["full"],
            free=self._sampled["polling" if self._inline else "open"],
            idle=ingest.in_flight.idle_s / max(1, len(ingest.readers)),
        )
        self._backlog.note_output(clocks, outputs)

    def _warn_of_backlog(self) -> None:
        source = self._run.config.source
        if self._has_warned or source.contact is None or not self._backlog.can_wait:
            return
        if self._backlog.behind_s > max(WARN_S, self._backlog.total_s / 2):
            self._has_warned = True
            text = simulation_wait.describe_wait(self.simulation_wait())
            log.warning("The simulation is %s.", spelled(text))

    def simulation_wait(self) -> dict[str, object] | None:
        """Return the summary's entry of this name, as far as the readers can tell."""
        wait = self._backlog.result()
        return wait and {"version": simulation_wait.VERSION, **wait}

    def free_interval_s(self) -> float | None:
        """See `BacklogMeter.free_interval_s`."""
        return self._backlog.free_interval_s()

    def write(self) -> None:
        """Write the result so far to the journal, if there is one."""
        self._written_at = time.monotonic()
        if result := self.result():
            self._run.journal.write(EVENT, value=result["stage"], terms=result["shares"])
        if wait := self.simulation_wait():
            self._run.journal.write(simulation_wait.EVENT, wait=wait)

    def result(self) -> dict[str, Any] | None:
        """Return the summary's `bottleneck`, or None before the second training step."""
        seconds = self.seconds()
        if (total := sum(seconds.values())) <= 0:
            return None
        shares = {stage: seconds[stage] / total for stage in STAGES}
        starved = self._overlapping and shares["learners"] < 1 - SLACK
        stage = max(STAGES[:-1] if starved else STAGES, key=shares.__getitem__)
        return {"stage": stage, "shares": shares}

    def seconds(self) -> dict[str, float]:
        """Return the time from the first to the latest step, by stage."""
        seconds = Counter[str]()
        if self._first is not None:
            took = {name: value - self._first[name] for name, value in self._last.items()}
            causes = self._inline_causes(took) if self._inline else self._causes(took)
            waited = min(took["waited"] if self._overlapping else sum(causes.values()), took["now"])
            if (total := sum(causes.values())) <= 0:
                causes = {"batches": 1.0}
                total = 1.0
            seconds.update({stage: waited * part / total for stage, part in causes.items()})
            seconds.update({"learners": took["now"] - waited})
        return {stage: seconds[stage] + self.earlier.get(stage, 0.0) for stage in STAGES}

    def _learner_state(self, waiting: bool) -> str:
        run = self._run
        if not waiting or run.feed.peek(1):  # then they wait for a checkpoint or a replacement
            return "learners"
        return "batches" if run.ingest.ready or not run.feed.idle() else "upstream"

    def _reader_state(self) -> str:
        ingest = self._run.ingest
        if len(ingest.in_flight):
            return "busy"
        return "open" if ingest.in_flight.has_room() and not ingest.over() else "full"

    def _causes(self, took: Mapping[str, float]) -> dict[str, float]:
        """Return weights by which the waiting time is divided."""
        readers = max(1, len(self._run.ingest.readers))
        total = took["busy"] + took["open"]
        work = (took["transfer"] + took["transforms"]) / readers
        # The rest of a reader's time, such as for storing its results, counts as transfer.
        idle = max(0.0, min(took["idle"] / readers, total - max(took["busy"], work)))
        busy = max(total - idle, work)
        simulation = 0.0
        if idle and not self._from_files():  # half of the wait when the readers have SLACK
            simulation = min(1.0, 0.5 * idle / (idle + busy) / SLACK)
        transforms = (1 - simulation) * took["transforms"] / readers / busy if busy else 0.0
        return {
            "simulation": took["upstream"] * simulation,
            "transfer": took["upstream"] * max(0.0, 1 - simulation - transforms),
            "transforms": took["upstream"] * transforms,
            "batches": took["batches"],
            "learners": max(0.0, took["waited"] - took["upstream"] - took["batches"]),
        }

    def _inline_causes(self, took: Mapping[str, float]) -> dict[str, float]:
        """Return the time that each stage but the learners has taken in the loop's thread."""
        work = {stage: took[stage] for stage in ("transfer", "transforms")}
        no_output = 0.0 if self._from_files() else took["polling"] - sum(work.values())
        return {**work, "batches": took["feed"], "simulation": max(took["produce"], no_output)}

    def _from_files(self) -> bool:
        """Return whether the source is complete, so that no simulation is waited for."""
        source = self._run.config.source
        return source.contact is not None and source.stream.engine != "sst" and not source.follow
