"""Describe the parts that a run's data passes through, with their rates and their troubles."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from workflow.monitor.page.charts import JsonObject
from workflow.monitor.run_stats import RunStats, numbers, sanitise
from workflow.state.journal import Event
from workflow.system.plural import counted

WINDOW = 10  # heartbeats, one a second, over which a live rate is measured
MOST_ACTORS = 1024  # of one kind, that are followed
MOST_SHOWN = 4  # troubled learners
PARTS = {  # by the stage of `workflow.state.bottleneck`
    "simulation": "Simulation",
    "transfer": "Transforms",
    "transforms": "Transforms",
    "batches": "Replay",
    "learners": "Learners",
}


class Totals(NamedTuple):
    outputs: int
    samples: int
    batches: int
    steps: int
    updates: int


class Flow:
    """Follows a run's events, beside its `RunStats`."""

    def __init__(self) -> None:
        self._outputs = self._batches = self._steps = self._updates = 0
        self._marks: deque[tuple[float, list[int]]] = deque(maxlen=WINDOW + 1)
        self._first: tuple[float, list[int]] | None = None  # at the first output since the start
        self._last_output_t = 0.0
        self._transforms: set[str] = set()
        self._learners: dict[str, bool] = {}  # whether each is lost
        self._unprotected = 0
        self._bottleneck = ""
        self.steps_per_s: float | None = None  # as `parts` has last found it

    def take(self, event: Event, tally: RunStats) -> None:
        if (take := _TAKE.get(event["event"])) is not None:
            take(self, event, tally)

    def parts(
        self, tally: RunStats, rule: str, summary: JsonObject | None = None, *, over: bool
    ) -> list[JsonObject]:
        """Return the five parts in order. The rates of a run that is `over` are its means."""
        rates = self._final_rates(summary or {}) or self._rates(tally, over=over)
        self.steps_per_s = rates.get("steps")
        held = sum(map(sum, tally.fill.values()))
        source = tally.ensemble.words() if tally.ensemble.total else tally.stream_state
        active = sum(not is_lost for is_lost in self._learners.values())
        learners = f"{active} at the end" if over else f"{active} active"
        reducer = [rule]
        reducer += [f"{tally.skipped} skipped"] if tally.skipped else []
        reducer += [f"{self._unprotected} unprotected"] if self._unprotected else []
        details = {
            "Simulation": ("outputs", source),
            "Transforms": ("samples", counted(len(self._transforms), "actor")),
            "Replay": ("batches", f"holds {counted(held, 'sample')}"),
            "Learners": ("steps", learners if self._learners else ""),
            "Reducer": ("updates", ", ".join(reducer)),
        }
        return [
            {
                "name": name,
                "rate": f"{format_rate(rates[noun])} {noun}/s" if rates else "",
                "detail": detail,
                "bottleneck": PARTS.get(self._bottleneck) == name,
                "members": self._troubled(tally.suspects) if name == "Learners" else [],
            }
            for name, (noun, detail) in details.items()
        ]

    def _troubled(self, suspects: Mapping[str, str]) -> list[list[str]]:
        """Return the name and the state of the learners that are lost or suspected."""
        states = {name: "suspected" for name in suspects if name in self._learners}
        states |= {name: "lost" for name, is_lost in self._learners.items() if is_lost}
        listed = [[name, states[name]] for name in sorted(states)[:MOST_SHOWN]]
        more = len(states) - len(listed)
        return [*listed, [f"{more} more", "lost or suspected"]] if more else listed

    def _final_rates(self, summary: JsonObject) -> dict[str, float]:
        """Return the rates of a summary, and those that follow from them."""
        rates, counts = numbers(summary.get("rates")), numbers(summary)
        steps_per_s, wall_s = rates.get("training_steps_per_s"), counts.get("wall_s")
        if not (steps_per_s and wall_s and self._steps):
            return {}
        outputs = counts.get("iterations", 0.0)
        boxes = max(1.0, counts.get("frames_seen", 0.0) / max(1.0, outputs))
        return {
            "outputs": rates.get("producer_frames_per_s", 0.0) / boxes or outputs / wall_s,
            "samples": rates.get("samples_per_s", 0.0),
            "batches": steps_per_s * self._batches / self._steps,
            "steps": steps_per_s,
            "updates": steps_per_s * self._updates / self._steps,
        }

    def _rates(self, tally: RunStats, *, over: bool) -> dict[str, float]:
        if over:
            ends = [self._first, (tally.last_t or 0.0, self._totals(tally))] if self._first else []
        else:
            ends = [*self._marks]
        if not ends or ends[-1][0] <= ends[0][0]:
            return {}
        (t0, before), (t1, after) = ends[0], ends[-1]
        spans = dict.fromkeys(Totals._fields, t1 - t0)
        if over and self._last_output_t > t0:  # training can go on long after the data has ended
            spans |= dict.fromkeys(("outputs", "samples"), self._last_output_t - t0)
        gains = zip(Totals._fields, before, after, strict=True)
        return {name: max(0, last - first) / spans[name] for name, first, last in gains}

    def _totals(self, tally: RunStats) -> list[int]:
        return [*Totals(self._outputs, tally.samples, self._batches, self._steps, self._updates)]

    def _start(self, event: Event, tally: RunStats) -> None:
        self._marks.clear()
        self._first = None
        self._learners.clear()

    def _heartbeat(self, event: Event, tally: RunStats) -> None:
        self._marks.append((event["t"], self._totals(tally)))

    def _output(self, event: Event, tally: RunStats) -> None:
        self._outputs += 1
        self._last_output_t = event["t"]
        self._first = self._first or (event["t"], self._totals(tally))

    def _step(self, event: Event, tally: RunStats) -> None:
        self._first = self._first or (event["t"], self._totals(tally))
        heard = event.get("heard")
        self._batches += len(heard) if isinstance(heard, list) else 1
        self._steps += 1
        self._updates += not event.get("reason")

    def _transform(self, event: Event, tally: RunStats) -> None:
        if len(self._transforms) < MOST_ACTORS:
            self._transforms.add(sanitise(event.get("node"), 40))

    def _learner(self, event: Event, tally: RunStats) -> None:
        name = sanitise(event.get("learner") or event.get("node"), 40)
        if event["event"] == "learner/leave":
            self._learners.pop(name, None)
        elif name in self._learners or len(self._learners) < MOST_ACTORS:
            self._learners[name] = event["event"] != "learner/join"

    def _note_unprotected(self, event: Event, tally: RunStats) -> None:
        self._unprotected += 1

    def _note_bottleneck(self, event: Event, tally: RunStats) -> None:
        self._bottleneck = sanitise(event.get("value"), 40)


def format_rate(per_s: float) -> str:
    """Return three digits at most, without an exponent for a high rate."""
    return f"{per_s:,.0f}" if per_s >= 99.5 else f"{per_s:.2g}"


_TAKE: dict[str, Callable[[Flow, Event, RunStats], None]] = {
    "run/start": Flow._start,
    "run/heartbeat": Flow._heartbeat,
    "run/bottleneck": Flow._note_bottleneck,
    "stream/iteration": Flow._output,
    "transform/join": Flow._transform,
    "reduce/update": Flow._step,
    "dataset/step": Flow._step,
    "reduce/unprotected": Flow._note_unprotected,
    **dict.fromkeys(
        ("learner/join", "learner/lost", "learner/leave", "learner/excluded"), Flow._learner
    ),
}
