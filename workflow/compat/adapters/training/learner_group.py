"""A learner group that delivers each update to its learners."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from workflow.compat.adapters.training.aggregation.base import UpdateBroadcast, wait_for
from workflow.errors import NodeLost
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.membership.learner_registry import WeightShards


class UpdatedLearnerGroup(LearnerGroup):
    """A `LearnerGroup` of actors without a `Worker` around them."""

    def evaluate(
        self, windows: Any, take: Callable[[Any], None], *, method: str = "evaluate_windows"
    ) -> None:
        """Evaluate the referenced windows on one learner, and pass the result to `take`."""
        for node in self.evaluators()[:1]:
            self.validate(node, method, windows, take=take)

    def apply(self, update: Any) -> None:
        """Have the learners apply a reference, `ReplicatedUpdate` or `WeightShards`, and wait."""
        if isinstance(update, WeightShards):
            self.newest = update
        method, *arguments = UpdateBroadcast(update=update).order()
        calls = {name: self.call(name, method, *arguments) for name in self.in_step()}
        digests = {}
        rate = None
        for name, call in calls.items():
            try:
                result = wait_for(self._driver, call, self.lose)
            except NodeLost:  # it copies the state of a peer, after any restart
                continue
            digests[name] = result["digest"]
            rate = result.get("lr")
        if rate is not None:
            self._driver.journal.write("learner/lr", step=self.steps, value=rate)
        self.advance(1, digests)
