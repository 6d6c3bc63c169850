"""Score the outputs of a single simulation before they are trained on (prequential evaluation).

Held-out outputs lie between trained ones, so they show how well a model interpolates. The page also
shows the error on outputs that are newer than all its data. The same weights are scored on a few
held-out samples, which tells a harder future from a lack of training.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.recipes import Deferred
from workflow.data.types import Array, Sample
from workflow.errors import PayloadLost
from workflow.ingest.detached import fetch_list
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.runtime.executor import Executor
from workflow.state.journal import Journal
from workflow.training.validation.comparisons import BaselineScores, Comparison

EVENT = "validation/new_outputs"
STATE = "new_outputs"  # in the validator's state
MOST_BOXES = 4  # that are scored of one output
STEPS_BETWEEN = 20  # two scored outputs

Result = tuple[BaselineScores | None, BaselineScores | None]


@dataclass(frozen=True)
class NewOutputRequest(Deferred):
    """The argument of a learner's `predict`, which then returns both scores."""

    new: Comparison
    held_out: Comparison | None

    def apply(self, method: Callable[[Any], Any]) -> Result:
        new = self.new.apply(method)
        held_out = self.held_out.apply(method) if new and self.held_out else None
        return new, held_out


class NewOutputs:
    """Chooses the outputs to score, and journals their scores.

    Attributes:
        is_possible: False if the model has no such score.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._newest = -1  # the highest iteration so far; a restarted simulation repeats some
        self._due_step = 0
        self.is_possible = True

    def is_due(self, iteration: InFlightIteration, step: int) -> bool:
        """Decide on an output that has not been trained on. Only its first offer counts."""
        if iteration.number <= self._newest or iteration.member is not None:
            return False
        self._newest = iteration.number
        if iteration.held_out or not iteration.made:
            return False
        return step >= self._due_step

    def recorder(self, iteration: InFlightIteration, step: int) -> Callable[[Result], None]:
        """Return what takes the result of a request."""
        self._due_step = step + STEPS_BETWEEN
        place = {"position": iteration.position, "iteration": iteration.number, "step": step}

        def record(result: Result) -> None:
            new, held_out = result
            if new is None:
                return
            self._journal.write(
                EVENT,
                **place,
                metric=new.metric,
                value=new.value,
                baselines=new.baselines,
                samples=new.samples,
                held_out=held_out.value if held_out else None,
            )

        return record

    def state(self) -> dict[str, Array]:
        return {STATE: np.array([self._newest, self._due_step], np.int64)}

    def load_state(self, state: Mapping[str, Array]) -> None:
        self._newest, self._due_step = np.asarray(state[STATE]).tolist()


def samples_of(executor: Executor, iteration: InFlightIteration) -> list[Sample]:
    """Fetch some samples of an output, unless they were lost with their machine."""
    samples: list[Sample] = []
    lists = iteration.sample_lists()
    with suppress(PayloadLost):
        samples = fetch_list(executor, lists[iteration.number % len(lists)]) if lists else []
    return samples
