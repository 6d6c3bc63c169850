"""Build the page's status text, charts and event list from journal events."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

from workflow.errors import ConfigError, DataError
from workflow.monitor.diagnosis.report import stored_diagnosis
from workflow.monitor.overview import FAULTS, RunOverview
from workflow.monitor.page import callbacks, fields, film, inversion, members, plasma
from workflow.monitor.page.axes import StepProgress
from workflow.monitor.page.charts import (
    Chart,
    EventChart,
    HistogramChart,
    ImageChart,
    JsonObject,
    ProfileChart,
    Slope,
    StepMeans,
    TimelineChart,
    degrees,
    losses,
)
from workflow.monitor.page.config_keys import read_keys
from workflow.monitor.page.flow import Flow, format_rate
from workflow.monitor.page.labels import (
    ABOUT,
    MEANINGS,
    baseline_chart_info,
    event_lane,
    loss_chart_info,
    new_outputs_chart_info,
)
from workflow.monitor.page.standing import Standing, error_ratio
from workflow.monitor.problems import list_problems
from workflow.monitor.run_stats import EnsembleProgress, numbers, one_line, sanitise, step_of
from workflow.monitor.terminal import LiveView
from workflow.monitor.wording import OUTCOMES, intended_outcome, outcome_counts
from workflow.state.divergence import describe_divergence
from workflow.state.journal import RESUME, Event, as_int, number
from workflow.state.liveness import WithJob, read_summary, without_job
from workflow.system.commands import billow_command
from workflow.system.credentials import hide_credentials, hide_in_yaml

CHARTS = 47  # no chart for a further loss term is added beyond this many
CONFIG_BYTES = 2**16  # shown
INCIDENTS = 50  # recent ones to list
MEMBERS = 50  # unfinished ensemble members to list
NOTES = 300  # recent events to keep
REASONS = 50  # distinct drop and loss reasons to keep
UNREAD = 100_000  # maximum lag tracked, in iterations
SPECIAL: dict[str, type[Chart]] = {
    "learners/members": TimelineChart,
    "events/times": EventChart,
    "rollout/error": ProfileChart,
    "replay/ages": HistogramChart,
    **dict.fromkeys(
        ("physics/density", "physics/field", "physics/truth", "physics/model"), ImageChart
    ),
    **dict.fromkeys(("physics/vortex_truth", "physics/vortex_model"), ImageChart),
}


class PageState:
    """One run's page data. Feed it events in time order; malformed values are tolerated.

    Attributes:
        overview: The counters that the page shares with the terminal. It receives every event.
        charts: By name, which has the form "panel/chart".
        progress: Gives the charts of training steps their other axes.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = Path(folder).resolve()
        self.events = 0  # events processed; clients use this as their cursor
        self.name = self.folder.name
        self.charts: dict[str, Chart] = {}
        for about in ABOUT:
            self.charts[about.name] = SPECIAL.get(about.name, Chart)(about)
        self.progress = StepProgress()
        self.overview = RunOverview()
        self._view = LiveView(self.folder)
        self._view.tally = self.overview.tally
        self._notes: deque[JsonObject] = deque(maxlen=NOTES)
        self._reasons: Counter[tuple[str, str, str]] = Counter()
        self._held_out = 0  # boxes
        self._unread: deque[int] = deque(maxlen=UNREAD)
        self._produced: deque[tuple[float, int]] = deque(maxlen=UNREAD)  # see `_count_produced`
        self._epoch: int | None = None  # the producer's restart generation
        self._newest = -1  # latest iteration received in that generation
        self._received_t = -math.inf  # when that was
        self._means = StepMeans()
        self._ages = plasma.ReplayAges()
        self._fill: dict[str, dict[int, float]] = {"reservoir": {}, "recent": {}}
        self._slopes: dict[str, Slope] = {}
        self._busy_s: dict[str, float] = {}  # by learner
        self._received = 0
        self._resumes: list[tuple[float, str]] = []
        self._flow = Flow()
        self._standing = Standing()
        self._rule = ""  # of the reducer, once the config was read
        self._most_learners = 0  # at the same time
        self._gone: set[str] = set()  # lost actors that have not rejoined
        self._faults: Counter[tuple[str, str]] = Counter()  # learner faults detected by voting

    def take(self, event: Event) -> str | None:
        """Process an event, and return a line to display if it is notable."""
        self.events += 1
        t = float(event["t"])
        name = event["event"]
        suspects = self.overview.tally.suspects
        earlier_suspects = len(suspects)  # suspects are never removed
        note = self.overview.take(event)
        if note is not None:
            self._note(t, self._lane(event), note.partition(" ")[2])  # the browser adds the time
        elif name == "reduce/update":
            for who, why in islice(suspects.items(), earlier_suspects, None):
                self._note(t, "verdicts", f"{who} is suspected: {why}")
        self._flow.take(event, self.overview.tally)
        if name in _TAKE:
            _TAKE[name](self, event, t)
        if name in FAULTS or name == RESUME:
            self._mark_loss(event)
        return note

    def withdraw(self, event: Event) -> None:
        """Subtract an event of an iteration that a resumed run reads again; its points remain."""
        self.overview.withdraw(event)
        if event["event"] == "stream/iteration":
            self._received -= 1
            if event.get("held_out") is True:
                self._held_out -= int(_number_or_zero(number(event.get("value"))))
        elif event["event"] == "stream/regime":
            self._held_out -= as_int(event.get("value")) or 0
        elif event["event"].startswith("frame/"):
            reason, boxes = self._reason(event)
            self._reasons -= Counter({reason: boxes})

    def _note(self, t: float, lane: str, text: str) -> None:
        self._notes.append({"n": self.events, "t": t, "kind": lane, "text": text})
        self._add("events/times", lane, t, 0.0)

    def _lane(self, event: Event) -> str:
        """Return an event's timeline lane. A join after a failure counts as a restart."""
        name, who = event["event"], str(event.get("learner") or event.get("node"))
        if name.endswith("/lost"):
            self._gone.add(who)
        elif name.endswith("/join") and who in self._gone:
            self._gone.remove(who)
            return "restarts"
        return event_lane(name)

    def news(self, since: int, now: float, with_job: WithJob = without_job) -> JsonObject:
        """Return the run's status at Unix time `now` and the notes after event `since`."""
        state = with_job(self.folder, self._view.state(now))
        summary = read_summary(self.folder) if state.over else None
        tally = self.overview.tally.final(summary) if state.over else self.overview.tally
        words: dict[str, list[list[str]]] = {}
        is_learning = self._standing.is_learning(over=state.over)
        for label, text in self._view.rows(state):
            if is_learning:
                text = text.replace("LOSES to", "still trails")
            panel, meaning = MEANINGS.get(label, ("run", ""))
            words.setdefault(panel, []).append([label, text, meaning])
        flow = self._flow.parts(tally, self._reducer_rule(), summary, over=state.over)
        verdict, rate = self._standing.verdict(tally, over=state.over), self._flow.steps_per_s
        quoted = {  # with text from the user's code, such as the message of an exception
            "why": one_line(state.why),
            "words": words,
            "reasons": [[*reason, n] for reason, n in self._reasons.most_common()],
            "faults": [[*fault, n] for fault, n in self._faults.most_common()],
            "ensemble": self._ensemble(tally.ensemble),
            "diagnosis": self._diagnosis(),
            "notes": [note for note in self._notes if note["n"] > since],
        }
        ledger = self._final_ledger(summary) if summary else self._provisional_ledger(state.over)
        return {
            **hide_credentials(quoted),
            "headline": {
                "steps": tally.steps,
                "rate": format_rate(rate) if rate else "",
                "verdict": verdict.text,
                "tone": verdict.tone,
            },
            "flow": flow,
            "events": self.events,
            "name": self.name,
            "title": sanitise(self.folder.name, 255),
            "folder": str(self.folder),
            "command": billow_command("watch", str(self.folder), "--page"),
            "times": [tally.first_t, now if tally.first_t and not state.over else tally.last_t],
            "state": state.state if state.word == "diverged" else state.word,
            "diverged": bool(describe_divergence(summary)),
            "over": state.over,
            "problems": list_problems(self.overview, state, summary, self.folder),
            "alerts": self._alerts(summary, is_learning=is_learning),
            "remaining": tally.remaining.words() if state.state == "running" else "",
            "hidden": ["reducer"] if self._most_learners == 1 and not tally.suspects else [],
            "ledger": ledger,
            "noun": tally.noun,
            "forgetting": self._forgetting(),
            "config": None if since else self._config(),
            "charts": {name: chart.changed for name, chart in self.charts.items()},
        }

    # ------------------------------------------------------------ parts of the news

    def _alerts(self, summary: dict[str, Any] | None, *, is_learning: bool) -> list[str]:
        """Return the labels of the rows that report a problem."""
        tally = self.overview.tally
        verdict = tally.rollout_verdict()
        problems = {
            "rollouts": verdict is not None and verdict.fails and not is_learning,
            "baselines": any(tally.beaten.values()) and not is_learning,
            "weights": tally.digests.differ is not None,
            "divergence": bool(describe_divergence(summary)),
        }
        return [label for label, found in problems.items() if found]

    def _reducer_rule(self) -> str:
        if not self._rule:
            with suppress(ConfigError):
                keys = read_keys(self.folder / "config.yaml")
                rule = keys.get("reducer.rule.use") or keys.get("reducer.rule", "mean")
                self._rule = sanitise(rule.rpartition(":")[2], 40)
        return self._rule

    def _provisional_ledger(self, over: bool) -> JsonObject:
        """Return a provisional ledger of the boxes produced so far."""
        tally = self.overview.tally
        parts = {
            "made into samples": tally.samples,
            OUTCOMES["held_out"]: self._held_out,
            OUTCOMES["inputs"]: tally.only_inputs.total(),
            "dropped": (tally.dropped - tally.only_inputs - tally.skipped_frames).total(),
            "lost": tally.lost,
        }
        if tally.skipped_frames:
            parts[OUTCOMES["skipped"]] = tally.skipped_frames.total()
        made = max(tally.produced, tally.seen, sum(parts.values()))
        parts["without an outcome" if over else "in flight"] = made - sum(parts.values())
        return {"made": made, "parts": list(parts.items()), "closed": None}

    @staticmethod
    def _final_ledger(summary: dict[str, Any]) -> JsonObject:
        """Return the final ledger from the summary."""
        ledger = summary.get("ledger")
        ledger = ledger if isinstance(ledger, dict) else {}
        parts = [(OUTCOMES[name], count) for name, count in outcome_counts(ledger).items()]
        closed = summary.get("ledger_closed") is True
        return {"made": as_int(ledger.get("produced")) or 0, "parts": parts, "closed": closed}

    @staticmethod
    def _ensemble(progress: EnsembleProgress) -> JsonObject | None:
        """Return the number of members in each state, and the latest ones that are not done."""
        if not progress.total:
            return None
        waiting = progress.total - sum(progress.counts.values())
        latest = sorted(islice(reversed(progress.unfinished.items()), MEMBERS))
        return {
            "parts": [*progress.counts.items(), ("not started", waiting)],
            "members": [[str(member), *row] for member, row in latest],
        }

    def _diagnosis(self) -> JsonObject | None:
        """Return the run's own verdicts, newest first."""
        try:
            found = stored_diagnosis(self.folder)
        except DataError as e:
            return {"headline": sanitise(e), "incidents": []}
        if found is None:
            return None
        newest = [incident.model_dump() for incident in found.incidents[::-1][:INCIDENTS]]
        missing = f". Missing sources: {', '.join(found.missing)}" if found.missing else ""
        return {"headline": found.headline() + missing, "incidents": newest}

    def _config(self) -> str:
        path = self.folder / "config.yaml"
        if path.is_symlink() or not path.is_file():  # a link could expose any file to viewers
            return ""
        try:
            with path.open("rb") as file:
                return hide_in_yaml(file.read(CONFIG_BYTES).decode(errors="replace"))
        except OSError:
            return ""

    def _forgetting(self) -> list[list[Any]]:
        """Return each window's name, its loss when it ended, and its current loss."""
        tally = self.overview.tally
        matrix = tally.forgetting
        if not matrix.rows:
            return []
        now = matrix.rows[-1].losses
        return [
            [tally.window_name(w), matrix.learnt(w), now[w]] for w in matrix.windows if w in now
        ]

    # ------------------------------------------------------------ events

    def _add(self, chart: str, curve: str, x: float, y: float | None) -> None:
        if y is not None:
            target = self.charts[chart]
            target.add(curve, x, y)
            target.changed = self.events

    def _slope(self, curve: str, x: float, y: float) -> float | None:
        if curve not in self._slopes:
            self._slopes[curve] = Slope()
        return self._slopes[curve].at(x, y)

    def _run_start(self, event: Event, t: float) -> None:
        self.name = sanitise(event.get("name") or self.name, 100)
        self._lanes.all_go(self._lanes.now)  # at the last activity before the resume
        self._slopes.clear()
        self.progress.start(t)
        for chart in self.charts.values():
            chart.interrupt(t)

    def _heartbeat(self, event: Event, t: float) -> None:
        self._count_produced(until=t)
        self._extend_timeline(event, t)

    def _run_end(self, event: Event, t: float) -> None:
        self._heartbeat(event, t)
        if self.overview.tally.ensemble.total:
            self._member(event, t)

    def _extend_timeline(self, event: Event, t: float) -> None:
        if t > self._lanes.now:
            self._lanes.now, self._lanes.changed = t, self.events

    def _iteration_produced(self, event: Event, t: float) -> None:
        if (step := step_of(event)) is not None:
            self._produced.append((t, step))
        done = number(event.get("iterations"))
        if done is not None:
            self._add("stream/rate", "simulated", t, self._slope("simulated", t, done))
        blocked, wall = number(event.get("blocked_s")), number(event.get("wall_s"))
        if blocked is not None and wall is not None:
            self._add("stream/held_up", "held up", t, _percent(self._slope("held", wall, blocked)))
        self._add("stream/queue", "waiting", t, number(event.get("waiting")))

    def _count_produced(self, *, until: float) -> None:
        """Add outputs to the lag, up to the time of an event of the driver.

        The driver buffers its journal, so a live reader gets the producer's events too early.
        """
        while self._produced and self._produced[0][0] <= until:
            t, step = self._produced.popleft()
            if step > self._newest:
                self._unread.append(step)
                self._add("stream/lag", "behind", t, len(self._unread))

    def _producer_starts(self, event: Event, t: float) -> None:
        epoch = as_int(event.get("epoch"))
        if epoch == self._epoch:  # a resumed run keeps its position in the same generation
            self._forget_backlog(event, t)
        else:
            self._epoch, self._newest = epoch, -1
            self._unread.clear()
            self._produced.clear()

    def _forget_backlog(self, event: Event, t: float) -> None:
        """Delete the lag since the latest arrival. A resume has undone the later arrivals."""
        self._unread.clear()
        self._produced.clear()
        if lag := self.charts["stream/lag"].curves.get("behind"):
            lag.truncate(self._received_t)
            self._changed(["stream/lag"])

    def _iteration_received(self, event: Event, t: float) -> None:
        step, boxes = step_of(event), number(event.get("value"))
        self._count_produced(until=t)
        self._received += 1
        self._received_t = t
        self._newest = self._newest if step is None else step
        self._add("stream/rate", "received", t, self._slope("received", t, self._received))
        if event.get("held_out") is True:
            self._held_out += int(_number_or_zero(boxes))
        if step is not None and self._unread:
            while self._unread and self._unread[0] <= step:
                self._unread.popleft()
            self._add("stream/lag", "behind", t, len(self._unread))

    def _held_out_for_regime(self, event: Event, t: float) -> None:
        self._held_out += as_int(event.get("value")) or 0

    def _not_used(self, event: Event, t: float) -> None:
        reason, boxes = self._reason(event)
        self._reasons[reason] += boxes

    def _reason(self, event: Event) -> tuple[tuple[str, str, str], int]:
        """Return the entry of `_reasons` for boxes that were not used, and their number."""
        what = {"frame/dropped": "dropped", "frame/lost": "lost"}.get(event["event"], "missed")
        if outcome := intended_outcome(event.get("why")):
            what = OUTCOMES[outcome]
        why = sanitise(event.get("why") or "no reason given").partition(":")[0]
        reason = (what, sanitise(event.get("by") or event["source"], 40), why)
        full = len(self._reasons) >= REASONS and reason not in self._reasons
        count = number(event.get("value", 1))
        return (what, "others", "other reasons") if full else reason, int(_number_or_zero(count))

    def _replay_fill(self, event: Event, t: float) -> None:
        part = int(_number_or_zero(number(event.get("part"))))
        for curve, value in (("reservoir", event.get("value")), ("recent", event.get("now"))):
            self._fill[curve][part] = _number_or_zero(number(value))
            self._add("replay/fill", curve, t, sum(self._fill[curve].values()))

    def _sample_inserted(self, event: Event, t: float) -> None:
        step = step_of(event)
        if step is not None:
            self._ages.came(step)

    def _replay_ages(self, event: Event, t: float) -> None:
        self._changed(self._ages.take(self.charts, event, t))

    def _changed(self, charts: Iterable[str]) -> None:
        for name in charts:
            self.charts[name].changed = self.events

    def _loss(self, event: Event, t: float) -> None:
        step = step_of(event)
        if step is None:
            return
        if self._means.step is not None and step != self._means.step:
            self._close_step()
        self._means.step = step
        self._means.add(event)
        busy_s = number(event.get("busy_s"))
        if busy_s is None:
            return
        learner = sanitise(event.get("learner") or "?", 40)
        total_s = self._busy_s.get(learner, 0.0) + _number_or_zero(busy_s)
        self._busy_s[learner] = total_s
        busy = self._slope(f"busy {learner}", t, total_s)  # a fraction of the time
        self._add("learners/gradients", learner, t, _percent(busy))

    def _close_step(self) -> None:
        """Add the finished step's mean losses to the charts."""
        for term, value in self._means.take().items():
            self._add_loss(term, "training", self._means.step or 0, value)

    def _add_loss(self, term: str, curve: str, step: float, value: float) -> None:
        name = f"learning/{term}"
        if name not in self.charts and len(self.charts) < CHARTS:
            self.charts[name] = Chart(loss_chart_info(term))
        if name in self.charts:
            self._add(name, curve, step, value)

    def _held_out_loss(self, event: Event, t: float) -> None:
        step = step_of(event)
        factors = numbers(event.get("training_factors"))
        for term, value in losses(event).items() if step is not None else ():
            self._add_loss(term, "held out", step or 0, value)
            if chart := self.charts.get(f"learning/{term}"):
                is_step = term in ("first_step", "last_step")  # they are totals
                chart.training_scale.add(step, factors.get("total" if is_step else term))
        self.charts["learning/total"].changes = [*self.overview.changes]
        self.charts["learning/total"].caption = self.overview.validation_note()

    def _learning_rate(self, event: Event, t: float) -> None:
        if (step := step_of(event)) is not None:
            self._add("learning/learning rate", "learning rate", step, number(event.get("value")))

    def _baselines(self, event: Event, t: float) -> None:
        step, metric = step_of(event), sanitise(event.get("metric"), 60)
        if step is None or metric not in self.overview.tally.baselines:
            return
        about = baseline_chart_info(metric)
        self.charts.setdefault(about.name, Chart(about))
        self._standing.add(step, event)
        if found := error_ratio(event):
            self._add("learning/over baseline", metric, step, found[0])
        self._add(about.name, "model", step, number(event.get("value")))
        for name, value in numbers(event.get("baselines")).items():
            self._add(about.name, f"{name} (baseline)", step, value)
        self._add(about.name, "floor", step, number(event.get("floor")))

    def _last_outputs(self, event: Event, t: float) -> None:
        if (step := step_of(event)) is not None:
            self._standing.add(step, event)

    def _new_outputs(self, event: Event, t: float) -> None:
        if (iteration := as_int(event.get("iteration"))) is None:
            return
        about = new_outputs_chart_info(sanitise(event.get("metric"), 60))
        self.charts.setdefault(about.name, Chart(about))
        self._add(about.name, "model", iteration, number(event.get("value")))
        self._add(about.name, "model, held out", iteration, number(event.get("held_out")))
        for name, value in numbers(event.get("baselines")).items():
            self._add(about.name, f"{name} (baseline)", iteration, value)

    def _rollout(self, event: Event, t: float) -> None:
        chart, step = self.charts["rollout/error"], step_of(event)
        assert isinstance(chart, ProfileChart)
        chart.lines, chart.caption, chart.changed = {}, f"step {step}", self.events
        for curve in ("model", "persistence"):
            given = event.get(curve)
            errors = enumerate(map(number, given if isinstance(given, list) else ()), 1)
            points = {float(n): y for n, y in errors if y is not None and math.isfinite(y)}
            chart.lines[curve] = list(points), list(points.values())
        # Where persistence is undefined too, there is no sample or it has no valid cell.
        if diverged := {*chart.lines["persistence"][0]} - {*chart.lines["model"][0]}:
            chart.caption += f", not finite from horizon {min(diverged):.0f}"

    def _checkpoint(self, event: Event, t: float) -> None:
        loss, best = self.charts["learning/total"], self.overview.tally.best
        loss.best, loss.changed = as_int(best.get("step")), self.events

    def _mark_loss(self, event: Event) -> None:
        if event["event"] == RESUME and (step := step_of(event)) is not None:
            self._resumes.append((float(step), "resumed"))
        loss = self.charts["learning/total"]
        loss.interruptions = sorted([*self.overview.faults, *self._resumes])
        loss.changed = self.events

    def _field(self, event: Event, t: float) -> None:
        self._changed(fields.add_field(self.charts, event))

    def _film(self, event: Event, t: float) -> None:
        self._changed(film.add_film(self.charts, event))

    def _inversion(self, event: Event, t: float) -> None:
        self._changed(inversion.add_inversion(self.charts, event))

    def _callback_numbers(self, event: Event, t: float) -> None:
        self._changed(callbacks.add_numbers(self.charts, event))

    def _callback_image(self, event: Event, t: float) -> None:
        self._changed(callbacks.add_figure(self.charts, event, self.folder))

    def _member(self, event: Event, t: float) -> None:
        for state, count in self.overview.tally.ensemble.counts.items():
            self._add("ensemble/members", state, t, count)

    def _member_errors(self, event: Event, t: float) -> None:
        self._changed(members.add_errors(self.charts, event))

    def _bottleneck(self, event: Event, t: float) -> None:
        for stage, share in numbers(event.get("terms")).items():
            self._add("run/bottleneck", stage, t, _percent(share))

    def _memory(self, event: Event, t: float) -> None:
        for kind, size in numbers(event.get("terms")).items():
            self._add("run/memory", kind, t, size / 1e6)

    def _gpu(self, event: Event, t: float) -> None:
        learner, size = sanitise(event.get("learner") or "?", 40), number(event.get("memory_bytes"))
        self._add("learners/gpu_use", learner, t, number(event.get("use_percent")))
        self._add("learners/gpu_memory", learner, t, size and size / 1e6)

    def _windows(self, event: Event, t: float) -> None:
        step, terms = step_of(event), numbers(event.get("terms"))
        chart = self.charts["forgetting/windows"]
        if numbers(event.get("members")):
            meaning = "Each curve is the loss on one held-out member, on that member's scale."
            chart.about = replace(chart.about, title="Loss by held-out member", meaning=meaning)
        terms = {self.overview.tally.window_name(window): loss for window, loss in terms.items()}
        curves = chart.curves
        for gone in [name for name in curves if name not in terms]:
            del curves[gone]
        for window, loss in terms.items() if step is not None else ():
            self._add("forgetting/windows", window, step or 0, loss)

    @property
    def _lanes(self) -> TimelineChart:
        lanes = self.charts["learners/members"]
        assert isinstance(lanes, TimelineChart)
        return lanes

    def _learner_joined(self, event: Event, t: float) -> None:
        self._most_learners = max(self._most_learners, len(self.overview.tally.learners))
        self._lanes.come(sanitise(event.get("learner") or "?", 40), t)
        self._extend_timeline(event, t)

    def _learner_left(self, event: Event, t: float) -> None:
        self._lanes.go(sanitise(event.get("learner") or "?", 40), t)
        self._extend_timeline(event, t)

    def _updated(self, event: Event, t: float) -> None:
        self._close_step()
        step = step_of(event)
        if step is None:
            return
        used = event.get("used")
        self.progress.add(step, t, len(used) if isinstance(used, list) else 1)
        self._add("learners/rate", "training steps", t, self._slope("steps", t, step))
        for curve, field in (("received", "heard"), ("missing", "missing")):
            names = event.get(field)
            self._add("reducer/heard", curve, step, len(names) if isinstance(names, list) else None)
        for who, norm in numbers(event.get("norms")).items():
            self._add("reducer/norms", who, step, norm)
        self._add("reducer/norms", "the update", step, number(event.get("norm")))
        for who, angle in degrees(numbers(event.get("cosines"))).items():
            self._add("reducer/angles", who, step, angle)

    def _dataset_step(self, event: Event, t: float) -> None:
        if step_of(event) == 0:
            loss = self.charts["learning/total"]
            why = "This run feeds your own training loop, so Billow does not see the loss."
            loss.about, loss.changed = replace(loss.about, nothing=why), self.events
        self._updated(event, t)

    def _vote_fault(self, event: Event, t: float) -> None:
        """Count rejected votes by learner and reason."""
        self._add("events/times", "verdicts", t, 0.0)
        faults = event.get("faults")
        for who, why in faults.items() if isinstance(faults, dict) else ():
            fault = (sanitise(who, 40), sanitise(why))
            if fault in self._faults or len(self._faults) < REASONS:
                self._faults[fault] += 1


def _percent(share: float | None) -> float | None:
    return None if share is None else min(100.0, 100.0 * share)


def _number_or_zero(value: float | None) -> float:
    """Return the value, or 0 if it is missing, non-finite or too large to sum."""
    return value if value is not None and abs(value) < 2**53 else 0.0


def _of_plasma(
    take: Callable[[plasma.Charts, Event], Iterable[str]],
) -> Callable[[PageState, Event, float], None]:
    """Wrap a plasma chart update as an event handler."""
    return lambda page, event, t: page._changed(take(page.charts, event))


_TAKE: dict[str, Callable[[PageState, Event, float], None]] = {
    "run/start": PageState._run_start,
    "run/heartbeat": PageState._heartbeat,
    "run/end": PageState._run_end,
    RESUME: PageState._forget_backlog,
    "run/bottleneck": PageState._bottleneck,
    "producer/start": PageState._producer_starts,
    "producer/iteration": PageState._iteration_produced,
    "stream/iteration": PageState._iteration_received,
    "stream/regime": PageState._held_out_for_regime,
    "frame/dropped": PageState._not_used,
    "frame/lost": PageState._not_used,
    "replay/fill": PageState._replay_fill,
    "replay/ages": PageState._replay_ages,
    "physics/fields": _of_plasma(plasma.add_fields),
    "physics/picture": _of_plasma(plasma.add_image),
    "learner/picture": _of_plasma(plasma.add_image),
    "physics/missing": _of_plasma(plasma.note_missing),
    "sample/insert": PageState._sample_inserted,
    "learner/loss": PageState._loss,
    "learner/heldout_loss": PageState._held_out_loss,
    "learner/gpu": PageState._gpu,
    "learner/lr": PageState._learning_rate,
    "learner/field": PageState._field,
    "learner/rollout_film": PageState._film,
    "learner/inversion": PageState._inversion,
    "validation/baselines": PageState._baselines,
    "validation/last_outputs": PageState._last_outputs,
    "validation/members": PageState._member_errors,
    "validation/new_outputs": PageState._new_outputs,
    "validation/rollout": PageState._rollout,
    "callback/numbers": PageState._callback_numbers,
    "callback/image": PageState._callback_image,
    "checkpoint/written": PageState._checkpoint,
    "ensemble/member": PageState._member,
    "ensemble/rewind": PageState._member,
    "memory/resident_bytes": PageState._memory,
    "dataset/step": PageState._dataset_step,
    "forgetting/loss": PageState._windows,
    "learner/join": PageState._learner_joined,
    "learner/leave": PageState._learner_left,
    "learner/lost": PageState._learner_left,
    "reduce/update": PageState._updated,
    "vote/fault": PageState._vote_fault,
}
