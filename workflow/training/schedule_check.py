"""Warn once if the learning rate's schedule does not fit the run, in its plan or as it trains."""

from __future__ import annotations

import logging

log = logging.getLogger(__name__)

VANISHED = 5e-4  # of the highest rate; three drops by a factor of ten stay above it
SLACK = 0.1  # of a schedule's length, as a plan is an estimate
IDLE_SHARE = 0.25  # of the steps, that may have a vanished rate
FEW_STEPS = 10
PER_STEP = "It advances with every training step, not with every epoch."
FIT = f"{PER_STEP} With `auto` as its length, it gets that of the run."
ESTIMATED = "Its length was estimated when the run began. Give it a number to change that."
KEPT = "A resumed run keeps the length of its schedule, unless you give it another."


class ScheduleCheck:
    """Follows the rates of a schedule, which is over after `length` steps if that is known."""

    def __init__(self, length: int | None = None, advice: str = FIT) -> None:
        self.length = length
        self._advice = advice  # follows a warning about the length
        self.has_warned = False
        self._highest = 0.0
        self._last_useful = 0  # step

    def add(self, step: int, rate: float) -> None:
        """Take the rate of the next step."""
        self._highest = max(self._highest, rate)
        if rate >= VANISHED * self._highest:
            self._last_useful = step
        if self.length:
            self.compare(step, is_all=False)
        elif step - self._last_useful > max(FEW_STEPS, IDLE_SHARE * step):
            self._warn(
                f"takes the learning rate to almost 0 after {self._last_useful + 1} steps, so the "
                f"later ones hardly train. {PER_STEP}"
            )

    def compare(self, steps: int, *, is_all: bool) -> None:
        """Compare the length with the steps so far, or with all that the data gives."""
        if self.length and steps - self.length > max(FEW_STEPS, SLACK * self.length):
            run = f"has about {steps}" if is_all else "goes on"
            self._warn(f"ends after {self.length} steps, but the run {run}. {self._advice}")
        elif self.length and is_all and self.length - steps > max(FEW_STEPS, steps / 2):
            ends = f"ends after about {steps}"
            self._warn(f"has {self.length} steps, but the run {ends}. {self._advice}")

    def _warn(self, text: str) -> None:
        if not self.has_warned:
            self.has_warned = True
            log.warning("learners.schedule %s", text)
