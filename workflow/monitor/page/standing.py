"""Say in one sentence how a run's model compares with its baselines."""

from __future__ import annotations

import math
from collections import deque
from typing import Literal, NamedTuple

from workflow.monitor.run_stats import RunStats, numbers, sanitise
from workflow.scoring.doubts import Doubt
from workflow.scoring.outcome import TIE, format_ratio
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.state.journal import Event, number
from workflow.system.plural import counted

EARLY_STEPS = 1000  # within which no running model is said to fail
IMPROVING = 0.9  # of the error at half the steps, below which a later one is not either
MOST_KEPT = 512  # validations


class Verdict(NamedTuple):
    text: str = ""
    tone: Literal["", "good", "learning", "bad"] = ""


def error_ratio(event: Event) -> tuple[float, str] | None:
    """Return the error of a `validation/baselines` event over its best baseline's, and its name."""
    value = number(event.get("value"))
    errors = {name: e for name, e in numbers(event.get("baselines")).items() if 0 < e < math.inf}
    if value is None or not errors:
        return None
    best = min(errors, key=errors.__getitem__)
    return value / errors[best], best


class Standing:
    """Follows the first metric that is compared with baselines."""

    def __init__(self) -> None:
        self._metric = ""
        self._baseline = ""
        self._doubt = ""  # about the latest ratio
        self._ratios: deque[tuple[int, float]] = deque(maxlen=MOST_KEPT)  # by training step

    def add(self, step: int, event: Event) -> None:
        """Take a `validation/baselines` or `validation/last_outputs` event."""
        metric, found = sanitise(event.get("metric"), 60), error_ratio(event)
        if found is not None and self._metric in ("", metric):
            self._metric, self._baseline = metric, found[1]
            self._doubt = Doubt.from_stored(event.get("doubt")).value
            self._ratios.append((step, found[0]))

    def is_learning(self, *, over: bool) -> bool:
        """Return whether it is too early to hold a poor score against the model."""
        if over or not self._ratios:
            return not over
        step, ratio = self._ratios[-1]
        earlier = [ratio for at, ratio in self._ratios if at <= step / 2] or [self._ratios[0][1]]
        return math.isfinite(ratio) and (step < EARLY_STEPS or ratio < IMPROVING * earlier[-1])

    def verdict(self, tally: RunStats, *, over: bool) -> Verdict:
        if not self._ratios:
            awaited = "" if over else tally.awaited()
            return Verdict(f"Waiting for {awaited}." if awaited else "")
        ratio = self._ratios[-1][1]
        if not math.isfinite(ratio):
            return Verdict("The model's error is not finite.", "bad")
        compared = (
            f"error is {format_ratio(ratio)} times that of the best baseline, {self._baseline}"
        )
        rollouts = tally.rollout_verdict()
        loses = any(tally.beaten.values())
        fails = loses or (rollouts is not None and rollouts.fails)
        wins = TIE * ratio < 1
        if (fails or not wins) and self.is_learning(over=over):
            return Verdict(f"Still learning: the model's {compared}.", "learning")
        caveat = _of_rollouts(rollouts)
        if loses and ratio < 1:
            caveat = ", but it loses in another score"
        if wins and self._doubt and not fails:
            return Verdict(f"The model's {compared}. {Doubt(self._doubt).sentence()}")
        tone: Literal["", "good", "bad"] = "bad" if fails else "good" if wins else ""
        return Verdict(f"The model's {compared}{caveat}.", tone)


def _of_rollouts(rollouts: RolloutVerdict | None) -> str:
    if rollouts is None:
        return ""
    if rollouts.leaves_range:
        return f"; a rollout diverges at step {rollouts.steps_in_range + 1}"
    if rollouts.loses is not None:
        return f"; rollouts lose to {rollouts.loses.baseline} at step {rollouts.loses.steps}"
    if rollouts.wrong_sign:
        return "; a rollout gives a field the wrong sign"
    if not (steps := rollouts.useful_steps):
        return ""
    if steps == (rollouts.unseen_steps or rollouts.compared_steps):
        return f"; rollouts beat it for the {counted(steps, 'step')} compared"
    return f"; rollouts beat it for {counted(steps, 'step')}"
