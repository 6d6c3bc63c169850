"""Accumulate run statistics from journal events, tolerating malformed field values."""

from __future__ import annotations

import copy
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from functools import lru_cache
from typing import Any

from workflow.data.progressions import Progressions
from workflow.migrations.journals import warning_kind
from workflow.monitor.curve import BoundedCurve
from workflow.monitor.remaining import TimeRemaining
from workflow.monitor.step_loss import Terms, TrainingScale, micro_batch_of, step_loss
from workflow.monitor.wording import OUTCOMES, describe_hardware, frame_noun, intended_outcome
from workflow.scoring.doubts import Doubt
from workflow.scoring.model_verdict import OF_LAST
from workflow.scoring.outcome import better_baselines, verdict
from workflow.scoring.phases import weak_phases
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.state.bottleneck import describe_bottleneck
from workflow.state.forgetting import ForgettingMatrix
from workflow.state.journal import ACTORS, RESUME, Event, as_int, number
from workflow.state.ledger_entries import ByteCounts
from workflow.state.simulation_wait import describe_wait
from workflow.system.plural import counted
from workflow.system.warning_spool import MAX_CHARACTERS, MAX_KINDS, kind_of

METRICS = 8  # that are compared with baselines
NOTES = 8  # number of recent events to show
DAY_S = 86_400  # timestamps include the date after this long
HELD_OUT_LOSS = "validation loss"
WARNING = "log/warning"  # the event
NOT_OPEN = "not open yet"
COMPILING = f"{NOT_OPEN}, the producer is loading or compiling"
LOADING = "the source and the model to load"
NOTED = ("learner", "node", "value", "signal")  # fields included in an event's note
SUMMARY_COUNTS = {  # the key in summary.json, by attribute of `RunStats`
    "produced": "frames_produced",
    "seen": "frames_seen",
    "lost": "frames_lost",
    "samples": "samples",
    "steps": "training_steps",
    "skipped": "updates_skipped",
    "restarts": "restarts",
}


class DigestTracker:
    """Checks that learners' weight digests agree, keeping only the last few steps."""

    def __init__(self, steps: int = 8) -> None:
        self._steps = steps
        self._seen: dict[int, dict[str, str]] = {}  # step -> learner -> digest
        self.differ: int | None = None  # the first step at which they were not equal

    def add(self, step: int, learner: str, digest: str) -> None:
        self._seen.setdefault(step, {})[learner] = digest
        if len(set(self._seen[step].values())) > 1 and self.differ is None:
            self.differ = step
        while len(self._seen) > self._steps:
            del self._seen[min(self._seen)]

    def words(self) -> str:
        if self.differ is not None:
            return f"NOT equal in all learners, first at step {self.differ}"
        if not self._seen:
            return ""
        step = max(self._seen, key=lambda s: (len(self._seen[s]), s))
        held = self._seen[step]
        digest = next(iter(held.values()))
        return f"{digest[:16]} in {len(held)} learner(s) at step {step}"


class EnsembleProgress:
    """The state of each member of an ensemble. One that a run has left unfinished is "stopped"."""

    STATES = ("done", "running", "retrying", "failed", "stopped")
    ACTIVE = ("running", "retrying")

    def __init__(self) -> None:
        self.total = 0
        self.counts = dict.fromkeys(self.STATES, 0)
        self.states: dict[int, str] = {}
        self.unfinished: dict[int, list[str]] = {}  # member -> state, attempt, use, parameters
        self.failures: dict[int, tuple[str, str]] = {}  # member -> parameters, latest reason
        # The latest iteration that a member has produced, plus a half after a failure since then.
        self.position = -1.0
        self._started_at: dict[int, float] = {}  # the position, by member
        self._changed_at: dict[int, float] = {}
        self._failed_at: dict[int, float] = {}  # of its first failure

    def add(self, event: Event) -> None:
        member, state = as_int(event.get("member")), str(event.get("state"))
        if member is None or state not in self.STATES:
            return
        if state in ("retrying", "failed"):
            self.position = math.floor(self.position) + 0.5
        self._set_state(member, state)
        self._started_at.setdefault(member, self.position)
        self._changed_at[member] = self.position
        self.total = max(as_int(event.get("total")) or self.total, len(self.states))
        self.unfinished.pop(member, None)
        if state != "done":
            values = numbers(event.get("parameters"))
            self.unfinished[member] = [
                state,
                sanitise(event.get("attempt", ""), 20),
                "validation" if event.get("held_out") is True else "training",
                sanitise(", ".join(f"{name}={value:.4g}" for name, value in values.items())),
            ]
        if state in ("retrying", "failed"):
            why = sanitise(" ".join(str(event.get("why") or "").split()), MAX_CHARACTERS)
            self.failures[member] = (self.unfinished[member][-1], why)
            self._failed_at.setdefault(member, self.position)

    def stop(self) -> None:
        """Mark the members that are running or retrying as stopped."""
        for member, state in self.states.items():
            if state in self.ACTIVE:
                self._set_state(member, "stopped")

    def stopped(self) -> EnsembleProgress:
        """Return a copy in which no member is active."""
        progress = copy.copy(self)
        progress.counts, progress.states = dict(self.counts), dict(self.states)
        progress.unfinished = dict(self.unfinished)
        progress.stop()
        return progress

    def rewind(self, after: int) -> None:
        """Undo what followed an iteration, like `workflow.ingest.ensemble.history.read_history`."""
        self.position = after
        self.stop()
        for member in [*self.states]:
            if self._failed_at.get(member, -math.inf) > after:
                del self.failures[member], self._failed_at[member]
            if self._started_at[member] > after:
                self.counts[self.states.pop(member)] -= 1
                self.unfinished.pop(member, None)
                del self._started_at[member]
            elif self._changed_at[member] > after:
                self._set_state(member, "stopped")

    def _set_state(self, member: int, state: str) -> None:
        if member in self.states:
            self.counts[self.states[member]] -= 1
        self.states[member] = state
        self.counts[state] += 1
        if member in self.unfinished:
            self.unfinished[member] = [state, *self.unfinished[member][1:]]

    def words(self) -> str:
        others = "".join(f", {n} {state}" for state in self.STATES[1:] if (n := self.counts[state]))
        return f"{self.counts['done']} of {self.total} members done{others}"


@dataclass
class RunWarning:
    """The first warning of a kind, and the number of later ones that differ only in numbers."""

    t: float
    process: str
    text: str
    similar: int = 0
    kind: str = ""

    def words(self) -> str:
        process = "" if self.process == "driver" else f"{self.process}: "
        return process + self.text + (f" (and {self.similar} similar)" if self.similar else "")


class WarningList:
    """The warnings of a run, one of each kind, oldest first."""

    def __init__(self) -> None:
        self.kinds: dict[str, RunWarning] = {}

    def add(self, event: Event) -> None:
        if event["event"] != WARNING:
            return
        text = sanitise(" ".join(str(event.get("why", "")).split()), MAX_CHARACTERS)
        kind = kind_of(text)
        if first := self.kinds.get(kind):
            first.similar += text != first.text  # a resumed run repeats its warnings
        elif len(self.kinds) < MAX_KINDS:
            self.kinds[kind] = RunWarning(event["t"], sanitise(event.get("process"), 40), text)
            self.kinds[kind].kind = sanitise(event.get("kind", warning_kind(text)))

    def lines(self) -> list[str]:
        return [warning.words() for warning in self.kinds.values()]


class RunStats:
    """Counters, curves and notable events of a run."""

    def __init__(self) -> None:
        self.first_t: float | None = None
        self.last_t: float | None = None
        self.paused_s = 0.0  # before resumes
        self.stream_state = NOT_OPEN
        self.producer = ""
        self.iteration: int | None = None
        self.produced = self.seen = self.lost = self.samples = 0
        self.dropped: Counter[str] = Counter()  # by stage
        self.only_inputs: Counter[str] = Counter()  # those among them that are no loss of data
        self.boxes = 0  # the most in one output
        self.bytes = ByteCounts()
        self.plasma = ""  # description of the growth rate
        self.fill: dict[int, tuple[int, int]] = {}  # shard -> (reservoir, recent)
        self.steps = 0  # training steps taken; they are numbered from 0
        self.skipped = self.late = self.restarts = 0
        self.wait_s: float | None = None
        self.loss = BoundedCurve()  # mean over the learners of a step
        self._final_work = ""
        self.loss_scale = TrainingScale()
        self.held_out = BoundedCurve()
        self.baselines: dict[str, str] = {}  # metric -> the latest comparison in words
        self.beaten: dict[str, bool] = {}  # metric -> whether a baseline is at least as good
        self.rollout: dict[str, Any] | None = None  # the latest `RolloutVerdict`, as stored
        self.remedy = ""
        self.ensemble = EnsembleProgress()
        self.warnings = WarningList()
        self.forgetting = ForgettingMatrix()
        self._member_of: dict[str, float] = {}  # by validation window
        self.learners: set[str] = set()
        self.suspects: dict[str, str] = {}
        self.digests = DigestTracker()
        self.checkpoint = ""
        self.best: dict[str, float] = {}  # "step" and "loss" of the best checkpoint
        self.criterion = HELD_OUT_LOSS  # what that "loss" is
        self.bottleneck = ""
        self.simulation_wait = ""
        self.skipped_frames: Counter[str] = Counter()  # those of `dropped` that were not to be read
        self.remaining = TimeRemaining()
        self._iterations = 0  # received
        self._source_length: int | None = None  # iterations
        self.notes: deque[str] = deque(maxlen=NOTES)
        self._epoch: int | None = None  # the producer's restart generation
        self._made: dict[int | None, Progressions] = {}  # the iterations of each generation
        self._losses: dict[str, list[Terms]] = {}  # by micro-batch, at step `_loss_step`
        self._loss_step: int | None = None
        self._starting = True  # until the first step after a start or a resume
        self._on_ray = False
        self._has_actors = False

    def add(self, event: Event) -> str | None:
        """Process an event, and return a line to display if it is notable."""
        self.first_t = event["t"] if self.first_t is None else self.first_t
        name = event["event"]
        if name == RESUME and self.last_t is not None:
            self.paused_s += max(0.0, event["t"] - self.last_t)
        self.last_t = event["t"]
        is_rejoin = name == "learner/join" and _actor_name(event) in self.learners  # new weights
        if name in _TAKE:
            _TAKE[name](self, event)
        if is_rejoin or not _notable(name):
            return None
        note = _note(event, self.first_t)
        self.notes.append(note)
        return note

    def withdraw(self, event: Event) -> None:
        """Subtract an event of an iteration that a resumed run reads again."""
        alone = RunStats()
        alone.add({**event, "t": 0.0})
        self.seen -= alone.seen
        self._iterations -= alone._iterations
        self.lost -= alone.lost
        self.bytes -= alone.bytes
        self.only_inputs -= alone.only_inputs
        self.skipped_frames -= alone.skipped_frames
        for who, boxes in alone.dropped.items():
            self.dropped -= Counter({who if who in self.dropped else "others": boxes})

    def final(self, summary: Mapping[str, Any] | None) -> RunStats:
        """Return a copy for a run that is over: nothing runs, and the summary's counts hold."""
        tally = copy.copy(self)
        tally.ensemble = self.ensemble.stopped()
        if self.stream_state == "running":
            tally.stream_state = "not read to its end"
        if self.producer in ("running", "restarted", "reconnected"):
            tally.producer = ""
        for name, key in SUMMARY_COUNTS.items():
            if (count := as_int((summary or {}).get(key))) is not None:
                setattr(tally, name, count)
        return tally

    # ------------------------------------------------------------ formatting

    @property
    def noun(self) -> str:
        """What the run counts: "output" or, with several boxes, "frame"."""
        return frame_noun(self.boxes)

    def awaited(self) -> str:
        """Return what a run is waiting for at its start or its end, or "" while it trains."""
        if not self._starting:
            return self._final_work
        if self.stream_state == COMPILING:
            return "the simulation to load or compile"
        if not self._has_actors:
            return "Ray and its actors to start" if self._on_ray else LOADING
        if not self._iterations and self.ensemble.total:
            return "the simulations to start or compile"
        if not self._iterations:
            return "the simulation's first output"
        if self.steps:
            return "the first step after the resume"
        return f"the first training step, with {counted(self.samples, 'sample')} so far"

    def stream_words(self) -> str:
        where = "" if self.iteration is None else f", iteration {self.iteration}"
        return self.stream_state + where + (f"; producer {self.producer}" if self.producer else "")

    def frame_words(self) -> str:
        words = f"{self.seen} seen"
        if self.produced:  # an output can be read as several tiles
            words = f"{max(self.produced, self.seen)} produced, " + words
        if self.only_inputs:
            words += f", {self.only_inputs.total()} {OUTCOMES['inputs']}"
        if self.skipped_frames:
            words += f", {self.skipped_frames.total()} {OUTCOMES['skipped']}"
        if dropped := self.dropped - self.only_inputs - self.skipped_frames:
            by = ", ".join(f"{who} {n}" for who, n in dropped.most_common(4))
            words += f", {dropped.total()} dropped (by {by})"
        return words + f", {self.lost} lost"

    def sample_words(self) -> str:
        if not self.fill:
            return str(self.samples)
        reservoir, now = (sum(column) for column in zip(*self.fill.values(), strict=True))
        return f"{self.samples}; in replay {reservoir} reservoir + {now} recent"

    def training_words(self) -> str:
        words = f"{self.steps} steps, {self.skipped} updates skipped, {self.late} late gradients"
        return words if self.wait_s is None else words + f", waited {self.wait_s:.1f} s for data"

    def learner_words(self, when: str = "alive") -> str:
        names = ", ".join(sorted(self.learners)) or "none"
        return f"{len(self.learners)} {when} ({names}), {self.restarts} restarts in the run"

    def window_name(self, window: str) -> str:
        """Return what to call a validation window."""
        member = self._member_of.get(window)
        return sanitise(window, 60) if member is None else f"member {member:.0f}"

    def forgetting_words(self) -> str:
        """Describe backward transfer, and the oldest window's loss when it ended and now."""
        transfer = self.forgetting.backward_transfer()
        if transfer is None:
            return "not measured yet"
        first, *others = self.forgetting.windows
        then, now = self.forgetting.learnt(first), self.forgetting.rows[-1].losses[first]
        return (
            f"backward transfer {transfer:+.3g} over {len(others)} window(s); the first, "
            f"{self.window_name(first)}: {then:.4g} -> {now:.4g}"
        )

    # ------------------------------------------------------------ events

    def _finishing(self, event: Event) -> None:
        self._final_work = sanitise(event.get("why"))

    def _run_start(self, event: Event) -> None:
        self._final_work = ""
        self.learners.clear()  # from before a resume
        self._starting = True
        self._on_ray = event.get("inline") is False
        self._has_actors = False
        self._source_length = as_int(event.get("iterations"))
        self.remaining.start(
            max_steps=as_int(event.get("max_steps")),
            steps_after_end=as_int(event.get("steps_after_end")) or 0,
        )

    def _heartbeat(self, event: Event) -> None:
        done: float | None = None
        if self.stream_state == "ended":
            done = 1.0
        elif self.ensemble.total:
            counts = self.ensemble.counts
            done = (counts["done"] + counts["failed"]) / self.ensemble.total
        elif self._source_length:
            done = self._iterations / self._source_length
        self.remaining.mark(event["t"], self.steps, done)

    def _run_end(self, event: Event) -> None:
        self.ensemble.stop()
        self._close_loss()

    def _simulation_wait(self, event: Event) -> None:
        self.simulation_wait = describe_wait(event.get("wait"))

    def _bottleneck(self, event: Event) -> None:
        self.bottleneck = describe_bottleneck(event.get("value"), event.get("terms"))
        shares = numbers(event.get("terms"))
        share = shares.get("learners", 1.0) + shares.get("batches", 0.0)
        self.remaining.learner_share = share if 0 <= share <= 1 else 1.0

    def _stream_state(self, event: Event) -> None:
        state = event.get("value", event.get("state", ""))
        self.stream_state = sanitise(state).replace("_", " ")

    def _stream_iteration(self, event: Event) -> None:
        step = step_of(event)
        self.iteration = self.iteration if step is None else step
        self.seen += _count(event)
        self.boxes = max(self.boxes if self._iterations else 0, _count(event))
        self._iterations += 1
        self._has_actors = True
        if self.stream_state in (NOT_OPEN, COMPILING):
            self.stream_state = "running"

    def _stream_bytes(self, event: Event) -> None:
        terms = event.get("terms")
        known = {f.name for f in fields(ByteCounts)}
        items = terms.items() if isinstance(terms, dict) else ()
        self.bytes += ByteCounts(**{name: as_int(n) or 0 for name, n in items if name in known})

    def _producer_iteration(self, event: Event) -> None:
        """Count produced boxes, except those recomputed after a resume."""
        self.boxes = self.boxes or _count(event)  # until one arrives, as tiles may replace them
        if self._epoch not in self._made:
            self._made[self._epoch] = Progressions()
        made, step = self._made[self._epoch], step_of(event)
        if step is not None and step not in made:
            made.add(step)
            self.produced += _count(event)

    def _producer_load(self, event: Event) -> None:
        if self.stream_state == NOT_OPEN:
            self.stream_state = COMPILING

    def _producer_start(self, event: Event) -> None:
        self.producer, self._epoch = "running", as_int(event.get("epoch"))
        if self.stream_state == COMPILING:
            self.stream_state = NOT_OPEN

    def _producer_lost(self, event: Event) -> None:
        self.producer = f"lost: {_reason(event)}"

    def _producer_restart(self, event: Event) -> None:
        self.producer = "restarted"
        self.restarts += 1

    def _producer_await(self, event: Event) -> None:
        self.producer = "lost, waiting for it to reconnect"

    def _stream_reach(self, event: Event) -> None:
        back = self.producer == "lost, waiting for it to reconnect"
        self.producer = "reconnected" if back else self.producer
        self.restarts += back

    def _producer_end(self, event: Event) -> None:
        self.producer = sanitise(event.get("value", "ended"))

    def _frame_dropped(self, event: Event) -> None:
        by = sanitise(event.get("by", "?"), 40)
        who = by if by in self.dropped or len(self.dropped) < 50 else "others"
        self.dropped[who] += _count(event)
        if outcome := intended_outcome(event.get("why")):
            counts = self.only_inputs if outcome == "inputs" else self.skipped_frames
            counts[who] += _count(event)

    def _frame_lost(self, event: Event) -> None:
        self.lost += 1

    def _sample_insert(self, event: Event) -> None:
        self.samples += _count(event)

    def _physics_fields(self, event: Event) -> None:
        """Record the growth rate of the dominant mode, once it is available."""
        growth = event.get("growth")
        if not isinstance(growth, dict):
            return
        rate = number(growth.get("rate_per_s"))
        mode = as_int(growth.get("mode"))
        times = number(growth.get("efoldings"))
        if rate is not None and mode is not None and times is not None:
            grown = f"wave {mode} of B_z along x grew by {times:.1f} e-foldings"
            self.plasma = f"{grown}, at {format_growth_rate(growth)}"

    def _replay_fill(self, event: Event) -> None:
        part, now = as_int(event.get("part", 0)), as_int(event.get("now", 0))
        value = as_int(event.get("value"))
        if part is not None and value is not None:
            self.fill[part] = (value, now or 0)

    def _learner_loss(self, event: Event) -> None:
        value, step = number(event.get("value")), step_of(event)
        if value is None:
            return
        if step != self._loss_step:
            self._close_loss()
            self._loss_step = step
        self._losses.setdefault(micro_batch_of(event), []).append({"total": value})

    def _close_loss(self) -> None:
        """Append the finished step's mean loss to the curve."""
        if self._losses:
            self.loss.append(step_loss(self._losses.values())["total"])
        self._losses = {}

    def _held_out_loss(self, event: Event) -> None:
        value = number(event.get("value"))
        if value is not None:
            self.held_out.append(value)
        self.loss_scale.add(step_of(event), numbers(event.get("training_factors")).get("total"))

    def _baselines(self, event: Event) -> None:
        metric, value = sanitise(event.get("metric"), 60), number(event.get("value"))
        if "iterations" in event:
            metric += OF_LAST
        if value is None or (metric not in self.baselines and len(self.baselines) >= METRICS):
            return
        errors = {n: e for n, e in numbers(event.get("baselines")).items() if not math.isnan(e)}
        weak = weak_phases(event)
        self.beaten[metric] = bool(weak or better_baselines(value, errors, metric))
        overall = verdict(
            metric, value, errors, number(event.get("floor")), Doubt.from_stored(event.get("doubt"))
        )
        self.baselines[metric] = " ".join([overall, *weak])[:-1]

    def _rollout(self, event: Event) -> None:
        verdict = RolloutVerdict.from_stored(event.get("verdict"))
        self.rollout = verdict.to_stored() if verdict else None
        self.remedy = ""

    def _remedy(self, event: Event) -> None:
        self.remedy = sanitise(event.get("why"), 500)

    def rollout_verdict(self) -> RolloutVerdict | None:
        return RolloutVerdict.from_stored(self.rollout)

    def _ensemble_member(self, event: Event) -> None:
        self.ensemble.add(event)

    def _ensemble_output(self, event: Event) -> None:
        if (iteration := as_int(event.get("iteration"))) is not None:
            self.ensemble.position = iteration

    def _ensemble_rewind(self, event: Event) -> None:
        if (after := as_int(event.get("after"))) is not None:
            self.ensemble.rewind(after)

    def _warning(self, event: Event) -> None:
        self.warnings.add(event)

    def _forgetting_loss(self, event: Event) -> None:
        terms, step = event.get("terms"), step_of(event)
        self._member_of = numbers(event.get("members"))
        if isinstance(terms, dict) and step is not None:
            losses = {name: number(loss) for name, loss in terms.items()}
            self.forgetting.add(step, {n: loss for n, loss in losses.items() if loss is not None})

    def _learner_join(self, event: Event) -> None:
        self.learners.add(_actor_name(event))

    def _transform_join(self, event: Event) -> None:
        self._has_actors = True

    def _learner_left(self, event: Event) -> None:
        self.learners.discard(_actor_name(event))

    def _learner_lost(self, event: Event) -> None:
        self.learners.discard(_actor_name(event))
        self.restarts += 1

    def _node_lost(self, event: Event) -> None:
        self.restarts += 1

    def _learner_wait(self, event: Event) -> None:
        self.wait_s = number(event.get("value"))

    def _learner_late(self, event: Event) -> None:
        self.late += 1

    def _reduce_update(self, event: Event) -> None:
        step, suspects = step_of(event), event.get("suspects")
        self._starting = False
        self.steps = self.steps if step is None else max(self.steps, step + 1)
        self._close_loss()
        self._loss_step = None
        if isinstance(suspects, dict):
            self.suspects.update({sanitise(n, 40): sanitise(why) for n, why in suspects.items()})
        elif isinstance(suspects, list):
            self.suspects.update({sanitise(n, 40): "" for n in suspects})

    def _excluded(self, event: Event) -> None:
        self.suspects[_actor_name(event)] = f"{_reason(event)}, so it was excluded"

    def _reduce_skipped(self, event: Event) -> None:
        self.skipped += 1
        self._starting = False

    def _digest(self, event: Event) -> None:
        step = step_of(event)
        if step is not None:
            self.digests.add(step, _actor_name(event), sanitise(event.get("value", ""), 80))

    def _checkpoint(self, event: Event) -> None:
        best = event.get("best")
        self.best = numbers(best)
        if isinstance(best, dict):
            self.criterion = sanitise(best.get("criterion", HELD_OUT_LOSS), 60)
        step = step_of(event)
        self.checkpoint = sanitise(event.get("value", "")) + (
            "" if step is None else f", step {step}"
        )


def format_growth_rate(growth: Mapping[str, Any]) -> str:
    """Format a growth rate in units of the plasma frequency if known, otherwise in 1/s."""
    rate, omega_pe = number(growth.get("rate_per_s")) or 0.0, number(growth.get("omega_pe"))
    return f"{rate / omega_pe:.3g} omega_pe" if omega_pe else f"{rate:.3g}/s"


def numbers(terms: object) -> dict[str, float]:
    """Return an event's numeric terms, keyed by sanitised name."""
    found = {}
    for name, raw in terms.items() if isinstance(terms, dict) else ():
        value = raw if type(raw) is float else number(raw)
        if value is not None:
            found[_term_name(name)] = value
    return found


@lru_cache(maxsize=1024, typed=True)  # the same few names come with every loss
def _term_name(name: object) -> str:
    return sanitise(name, 60)


def sanitise(text: object, limit: int = 200) -> str:
    """Return untrusted text as one printable line of at most `limit` characters."""
    if type(text) is str and len(text) <= limit and text.isprintable():
        return text  # nearly always
    return _cleaned(str(text)[: limit + 1], limit)


def one_line(message: object) -> str:
    """Like `sanitise`, but join the lines of a message with spaces."""
    return sanitise(" ".join(line.strip() for line in str(message)[:1000].split("\n")))


@lru_cache(maxsize=1024)  # names repeat in every event
def _cleaned(shown: str, limit: int) -> str:
    if not shown.isprintable():
        shown = "".join(c if c.isprintable() else "?" for c in shown)
    return shown if len(shown) <= limit else shown[: limit - 3] + "..."


_TAKE: dict[str, Callable[[RunStats, Event], None]] = {
    "run/finishing": RunStats._finishing,
    "run/start": RunStats._run_start,
    "run/heartbeat": RunStats._heartbeat,
    "run/end": RunStats._run_end,
    "run/simulation_wait": RunStats._simulation_wait,
    "run/bottleneck": RunStats._bottleneck,
    "validation/baselines": RunStats._baselines,
    "validation/last_outputs": RunStats._baselines,
    "validation/rollout": RunStats._rollout,
    "validation/remedy": RunStats._remedy,
    "ensemble/member": RunStats._ensemble_member,
    "ensemble/output": RunStats._ensemble_output,
    "ensemble/rewind": RunStats._ensemble_rewind,
    WARNING: RunStats._warning,
    "dataset/step": RunStats._reduce_update,
    "stream/state": RunStats._stream_state,
    "stream/iteration": RunStats._stream_iteration,
    "stream/bytes": RunStats._stream_bytes,
    "producer/iteration": RunStats._producer_iteration,
    "producer/load": RunStats._producer_load,
    "producer/start": RunStats._producer_start,
    "producer/lost": RunStats._producer_lost,
    "producer/restart": RunStats._producer_restart,
    "producer/await": RunStats._producer_await,
    "stream/reach": RunStats._stream_reach,
    "producer/end": RunStats._producer_end,
    "frame/dropped": RunStats._frame_dropped,
    "frame/lost": RunStats._frame_lost,
    "sample/insert": RunStats._sample_insert,
    "physics/fields": RunStats._physics_fields,
    "replay/fill": RunStats._replay_fill,
    "learner/loss": RunStats._learner_loss,
    "learner/heldout_loss": RunStats._held_out_loss,
    "forgetting/loss": RunStats._forgetting_loss,
    "learner/join": RunStats._learner_join,
    "learner/leave": RunStats._learner_left,
    **{f"{actor}/lost": RunStats._node_lost for actor in ACTORS.values()},
    "learner/lost": RunStats._learner_lost,
    "learner/wait_s": RunStats._learner_wait,
    "learner/late": RunStats._learner_late,
    "transform/join": RunStats._transform_join,
    "reduce/update": RunStats._reduce_update,
    "reduce/skipped": RunStats._reduce_skipped,
    "vote/excluded": RunStats._excluded,
    "weights/digest": RunStats._digest,
    "checkpoint/written": RunStats._checkpoint,
}

_ONLY_COUNTED = {"frame/lost", "frame/dropped"}  # too frequent to list
_NOTABLE = {
    "run/state", "run/end", "stream/state", "reduce/skipped", "fault/inject", "fault/missed",
    "checkpoint/written", "checkpoint/refused", "learner/doubted", "learner/late",
    "learner/rewound", "reducer/excluded", "vote/excluded", "cluster/small", "learner/diverged",
    "reduce/group", "ensemble/queued", "learner/faulty", "learner/excluded", "learner/aside",
    "callback/failed",
}  # fmt: skip
_NOTABLE_VERBS = {"lost", "join", "start", "restart", "resume", "end", "torn", "broken"}


@lru_cache(maxsize=1024)
def _notable(name: str) -> bool:
    return name not in _ONLY_COUNTED and (
        name in _NOTABLE or name.rpartition("/")[2] in _NOTABLE_VERBS
    )


def _note(event: Event, first_t: float) -> str:
    """Format an event's time, name, actor and reason as one line."""
    clock = _clock(event["t"], with_day=event["t"] - first_t > DAY_S)
    details = [event[field] for field in NOTED if event.get(field) not in (None, "")]
    words = [clock, sanitise(event["event"], 60), *(sanitise(word, 80) for word in details)]
    step, why = step_of(event), _reason(event)
    if event["event"] == "reduce/group" and isinstance(devices := event.get("devices"), list):
        why = sanitise(describe_hardware(str(event.get("scheme")), [*map(str, devices)]), 300)
    words += [f"at step {step}"] if step is not None else []
    return " ".join(words) + (f": {why}" if why else "")


def _clock(t: Any, *, with_day: bool) -> str:
    """Format a timestamp without spaces."""
    try:
        return time.strftime("%Y-%m-%dT%H:%M:%S" if with_day else "%H:%M:%S", time.localtime(t))
    except ValueError, OverflowError, OSError:
        return "??:??:??"


def _reason(event: Event) -> str:
    return one_line(event.get("why") or event.get("reason") or "")


def _actor_name(event: Event) -> str:
    return sanitise(event.get("learner") or event.get("node") or event["source"], 40)


def step_of(event: Event) -> int | None:
    step = event.get("step")
    if type(step) is int and 0 <= step < 2**53:  # nearly always; saves a call per event and reader
        return step
    return as_int(step)


def _count(event: Event) -> int:
    """Return the event's value as a count, defaulting to 1."""
    value = as_int(event.get("value"))
    return 1 if value is None else value
