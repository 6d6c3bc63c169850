"""Add and remove learners during a run. The micro-batches of a step stay the same."""

from __future__ import annotations

import math
import time
from dataclasses import replace
from pathlib import Path

from workflow.data.plugins import MAX_REPEATS
from workflow.driver.planning.plan import Plan
from workflow.runtime.executor import actor_index
from workflow.state.scale_request import LearnerRange
from workflow.training.protocols import ModelTrainer

POLL_S = 1.0


def learner_range(plan: Plan) -> LearnerRange:
    """Return the numbers of learners with which a plan keeps its updates and guarantees."""
    count, reducer = plan.config.learners.count, plan.config.reducer
    least, most, why = 1, MAX_REPEATS, ""
    if plan.config.learners.stages:
        least = most = count
        why = "With learners.stages, stop the run and resume it with another learners.count."
    elif reducer.votes:
        copies = reducer.redundancy if isinstance(reducer.redundancy, int) else 1
        least = min(
            count, max(copies, plan.redundancy.least(), 2 * reducer.assumed_byzantine(count) + 1)
        )
        why = "Fewer would not meet reducer.redundancy and reducer.max_byzantine."
    elif not plan.recomputes:
        least = most = count
        why = "Without voting, its rule or learner class allows only one micro-batch per learner."
    elif reducer.averaging != "Cheapest" or reducer.compression:
        most, why = count, "Its all-reduce schedule has no place for more."
    return LearnerRange(count=count, least=least, most=most, why=why)


class Scaler:
    """Carries out the requests of `billow scale` between two training steps."""

    def __init__(self, plan: Plan, folder: Path, training: ModelTrainer) -> None:
        self._folder, self._training, self._range = folder, training, learner_range(plan)
        if training.learners.wanted < self._range.count:  # see `Config.learners_on`
            self._range = replace(self._range, count=training.learners.wanted)
        self._wanted, self._polled_at = self._range.count, -math.inf
        self._range.publish(folder)

    def turn(self) -> bool:
        """Resize the group if that is requested and possible. Return whether a step may start."""
        if time.monotonic() - self._polled_at >= POLL_S:
            self._polled_at = time.monotonic()
            self._wanted = self._range.requested(self._folder) or self._wanted
        learners = self._training.learners
        learners.wanted = self._wanted
        excluded = sum(actor_index(name) < self._wanted for name in learners.excluded)
        if len(learners.members) + excluded != self._wanted:
            self._training.drain()
        if len(learners.members) == self._wanted or not self._training.between_steps():
            return True
        return learners.resize(self._wanted)
