"""Score the outputs of a single simulation before they are trained on (prequential evaluation).

Held-out outputs lie between trained ones, so they show how well a model interpolates. Its error on
outputs that are newer than all its data shows how it will do in the future. The same weights are
also scored on a few held-out samples, which tells a harder future from a lack of training.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import numpy as np

from workflow.data.recipes import Deferred
from workflow.data.types import Array, Sample
from workflow.errors import PayloadLost
from workflow.ingest.detached import fetch_list
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.runtime.executor import Executor
from workflow.state.journal import Journal
from workflow.training.validation.comparisons import BaselineScores, Comparison, scores_of

EVENT = "validation/new_outputs"
STATE = "new_outputs"  # in the validator's state
NEWEST = 10  # outputs, whose scores the summary averages
MOST_BOXES = 4  # that are scored of one output
STEPS_BETWEEN = 20  # two scored outputs, except the newest of a finished stream
HARDER = 1.5  # the factor by which new outputs must be worse to replace the held-out score
TRAINED_SHARE = 0.25  # of the final steps, that the scored weights must have had for that

Result = tuple[BaselineScores | None, BaselineScores | None]


class Score(NamedTuple):
    """The errors of one output. `held_out` is that of the same weights on validation samples."""

    position: int  # in the stream
    iteration: int
    step: int
    metric: str
    value: float
    baselines: dict[str, float]
    samples: int
    held_out: float | None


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
    """Chooses the outputs to score, and keeps the newest scores.

    Attributes:
        is_possible: False if the model has no such score.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._scores = deque[Score](maxlen=NEWEST)
        self._newest = -1  # the highest iteration so far; a restarted simulation repeats some
        self._due_step = 0
        self.is_possible = True

    def is_due(self, iteration: InFlightIteration, step: int, *, is_among_last: bool) -> bool:
        """Decide on an output that has not been trained on. Only its first offer counts."""
        if iteration.number <= self._newest or iteration.member is not None:
            return False
        self._newest = iteration.number
        if iteration.held_out or not iteration.made:
            return False
        return is_among_last or step >= self._due_step

    def recorder(self, iteration: InFlightIteration, step: int) -> Callable[[Result], None]:
        """Return what takes the result of a request."""
        self._due_step = step + STEPS_BETWEEN
        place = iteration.position, iteration.number, step

        def record(result: Result) -> None:
            new, held_out = result
            if new is None:
                return
            known = held_out.value if held_out else None
            score = Score(*place, new.metric, new.value, new.baselines, new.samples, known)
            self._scores.append(score)
            self._journal.write(EVENT, **score._asdict())

        return record

    def summary(self) -> dict[str, Any] | None:
        """Return the entry "new_outputs" of summary.json."""
        scores = self._newest_scores()
        if not scores:
            return None
        names = [name for name in scores[-1].baselines if all(name in s.baselines for s in scores)]
        mean = scores_of(
            scores[-1].metric,
            float(np.mean([score.value for score in scores])),
            {name: float(np.mean([score.baselines[name] for score in scores])) for name in names},
            samples=sum(score.samples for score in scores),
        )
        held_out = [score.held_out for score in scores if score.held_out is not None]
        return asdict(mean) | {
            "iterations": [scores[0].iteration, scores[-1].iteration],
            "step": scores[-1].step,
            "held_out": float(np.mean(held_out)) if held_out else None,
        }

    def _newest_scores(self) -> list[Score]:
        if not self._scores:
            return []
        last = self._scores[-1]
        own = (score for score in self._scores if score.metric == last.metric)
        return [score for score in own if 0 <= last.position - score.position < NEWEST]

    def state(self) -> dict[str, Array]:
        stored = {"newest": self._newest, "scores": [*self._scores]}
        return {STATE: np.frombuffer(json.dumps(stored).encode(), np.uint8)}

    def load_state(self, state: Mapping[str, Array]) -> None:
        stored = json.loads(np.asarray(state[STATE]).tobytes())
        self._newest = stored["newest"]
        self._scores.extend(map(Score._make, stored["scores"]))
        self._due_step = self._scores[-1].step + STEPS_BETWEEN if self._scores else 0


def samples_of(executor: Executor, iteration: InFlightIteration) -> list[Sample]:
    """Fetch some samples of an output, unless they were lost with their machine."""
    samples: list[Sample] = []
    lists = [entry for pack in iteration.packs for entry in pack.values()]
    with suppress(PayloadLost):
        samples = fetch_list(executor, lists[iteration.number % len(lists)]) if lists else []
    return samples


def is_harder(new: Mapping[str, Any], final: Mapping[str, Any], steps: int) -> bool:
    """Return whether the `summary` shows that the final held-out score would be too optimistic."""
    if new["held_out"] is None or new["step"] < TRAINED_SHARE * steps:
        return False
    if final["beaten_by"]:  # it promises nothing
        return False
    is_same_score = new["metric"] == final["metric"]
    return bool(is_same_score and new["value"] > HARDER * max(new["held_out"], final["value"]))
