"""Compare the model with trivial baselines on held-out samples, as part of validation.

A falling loss does not show that a model is useful. This module chooses a comparison that suits the
model, and its samples; see `comparisons`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

import numpy as np

from workflow.data.abilities.model_abilities import (
    Draws,
    ModelAttributes,
    PredictingLearner,
    Predicts,
    Reconstructs,
    predicts_cloud,
    supports,
    takes_context,
)
from workflow.data.abilities.transform_abilities import Reflects
from workflow.data.plugins import parameters_of
from workflow.data.protocols import Imagines
from workflow.data.types import Sample
from workflow.data.windows.steps import TARGET, step_shapes
from workflow.scoring import member_scores
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.doubts import Doubt
from workflow.scoring.phases import TimeSpans
from workflow.state.journal import Journal
from workflow.training.validation.comparisons import (
    BaselineScores,
    Comparison,
    Posterior,
    Reconstruction,
)
from workflow.training.validation.field_comparison import Regression
from workflow.training.validation.held_out import HeldOutWindows
from workflow.training.validation.neighbours import ReplaySearch, Search
from workflow.training.validation.scoring import Normalisation

EVENT = "validation/baselines"
OF_LAST = "validation/last_outputs"
MIN_SAMPLES = 3  # in one comparison
MAX_SAMPLES = 64
MAX_BYTES = 2**21  # of more than the minimum
HUGE_BYTES = 2**24  # one such sample is enough
INTERVAL_S = 1.0  # after the first comparison; it grows by as much each time, up to tenfold
ALL_CLOUDS_BYTES = 2**28  # a comparison of clouds holds all of its samples at once


def make_comparison(
    model: object,
    samples: Sequence[Sample],
    normalisation: Normalisation,
    history: int = 0,
    *,
    frames: int = 0,
    weights: CellWeights | None = None,
    complete: bool = False,
    spans: TimeSpans | None = None,
    named: Sequence[str] = (),
) -> Comparison | None:
    """Return the comparison that suits a model, if any. This reads no array's values.

    Args:
        model: The plug-in.
        samples: All validation samples.
        normalisation: That of its weights.
        history: The number of input frames of a time window.
        frames: The same if they are earlier states of the array "target", or else 0.
        weights: How the cells of a field count.
        complete: Score all samples, and not just a few.
        spans: The times of their simulations.
        named: Arrays that are baselines of a field.
    """
    attributes = ModelAttributes(model)
    cloud = attributes.declared_cloud
    target = attributes.declared_target
    if takes_context(model) and supports(model, Predicts):  # it need not name the usual arrays
        target = attributes.target
    if cloud is None and target is None:
        return None
    shapes = step_shapes(samples[0].arrays, history)
    chosen = _choose(samples, shapes, complete=complete, at_once=cloud in shapes)
    common = ([sample.arrays for sample in chosen], normalisation, history)
    if cloud is not None and cloud in shapes:
        if len(shapes[cloud]) != 2 or shapes[cloud][0] < 2:
            return None
        if supports(model, Draws) or predicts_cloud(model):
            if len(chosen) < 2:  # its baselines are other boxes
                return None
            spectra = attributes.spectra or attributes.inputs or ()
            return Posterior(*common, cloud, attributes.scored_column, spectra)
        if supports(model, Reconstructs):
            return Reconstruction(*common, cloud, attributes.scored_column)
    if target is None or target not in shapes or attributes.predicts_logits:
        return None
    boxes = [sample.box for sample in chosen]
    frames = frames if target == TARGET else 0
    origins = [*map(member_scores.Origin.of, chosen)]
    phases = [*map(spans.phase_of, chosen)] if spans else []
    weights = weights or CellWeights()
    spreads = [sample.whole_spread for sample in chosen] if target == TARGET else []
    return Regression(*common, target, frames, boxes, weights, origins, phases, named, spreads)


def _choose(
    samples: Sequence[Sample],
    shapes: Mapping[str, tuple[int, ...]],
    *,
    complete: bool,
    at_once: bool,
) -> Sequence[Sample]:
    """Return a selection of bounded size, which is the same on every call."""
    first = samples[0].arrays
    step_bytes = sum(math.prod(shapes[name]) * first[name].dtype.itemsize for name in first)
    least = 1 if step_bytes > HUGE_BYTES else MIN_SAMPLES
    count = min(MAX_SAMPLES, max(least, MAX_BYTES // max(1, step_bytes)))
    if complete:
        count = max(count, ALL_CLOUDS_BYTES // max(1, step_bytes)) if at_once else len(samples)
    chosen = np.sort(np.random.default_rng(0).permutation(len(samples))[:count])
    return [samples[i] for i in chosen]


class BaselineMonitor:
    """Decides when to compare a run's model with its baselines, and journals the scores.

    Args:
        model: The model plug-in.
        learner: The learner class.
        journal: Receives the scores.
        frames, named: See `make_comparison`.

    Attributes:
        latest, others: The fields of the last `BaselineScores`, for the summary.
        of_last: The same for the first score of the last outputs, if there are any.
        doubt: Returns that about the validation samples.
        weights: Returns how the cells of a field count.
        spans: The times of the simulations that the validation samples come from.
        replay: Searches the training data, once the run has its replay shards.
        mirrors: Give that data its mirror images.
    """

    def __init__(
        self,
        model: object,
        learner: object,
        journal: Journal,
        frames: int = 0,
        named: Sequence[str] = (),
    ) -> None:
        self._named = named
        self._model = model
        self._learner = learner
        self._journal = journal
        self._frames = frames
        self._supported = {
            "predict": supports(learner, PredictingLearner),
            "imagine": supports(learner, Imagines),
        }
        self._count = 0
        self._due_at = 0.0  # time.monotonic()
        self.latest: dict[str, Any] | None = None
        self.others: list[dict[str, Any]] = []
        self.of_last: dict[str, Any] | None = None
        self.doubt: Callable[[], Doubt] = lambda: Doubt.NONE
        self.weights: Callable[[], CellWeights] = CellWeights
        self.spans = TimeSpans()
        self.replay: ReplaySearch | None = None
        self.mirrors: Sequence[Reflects] = ()

    def due(self) -> bool:
        """Return whether it is time for another comparison."""
        return time.monotonic() >= self._due_at

    def request(
        self, windows: HeldOutWindows, normalisation: Normalisation, *, complete: bool = False
    ) -> Comparison | None:
        """Return a comparison, if there is one for the model that the learner can run."""
        comparison = make_comparison(
            self._model,
            windows.samples(),
            normalisation,
            windows.history,
            frames=self._frames,
            weights=self.weights(),
            complete=complete,
            spans=self.spans,
            named=self._named,
        )
        if comparison is None or not self._supported[comparison.method]:
            return None
        self._count += 1
        self._due_at = time.monotonic() + INTERVAL_S * min(self._count, 10)
        return comparison

    def regression(
        self, samples: Sequence[Sample], normalisation: Normalisation, history: int
    ) -> Regression | None:
        """Return the comparison of a predicted array on all these samples, if there is one."""
        comparison = make_comparison(
            self._model,
            samples,
            normalisation,
            history,
            frames=self._frames,
            weights=self.weights(),
            complete=True,
            named=self._named,
        )
        if not isinstance(comparison, Regression):
            return None
        is_deterministic = self.latest is not None and not self.latest["metric"].startswith("CRPS")
        return replace(comparison, is_deterministic=is_deterministic)

    def takes_state(self, method: str) -> bool:
        """Return whether a method of the learner can use other weights than its own."""
        return "state" in (parameters_of(getattr(self._learner, method)) or ())

    def recorder(self, comparison: Comparison) -> Callable[[int, BaselineScores | None], None]:
        """Start any search that a comparison needs. Return what records it with their results."""
        search = comparison.search(self.mirrors) if isinstance(comparison, Posterior) else None
        if search is None or self.replay is None:
            return self.record
        arrived: dict[str, Any] = {}

        def arrive(**result: Any) -> None:
            arrived.update(result)
            if arrived.keys() >= {"scores", "found"}:
                scores = arrived["scores"]
                self.record(arrived["step"], scores and scores.including(arrived["found"]))

        self.replay.start(search, lambda found: arrive(found=found))
        return lambda step, scores: arrive(step=step, scores=scores)

    def completed(
        self, comparison: Comparison | None, result: BaselineScores | None
    ) -> BaselineScores | None:
        """Wait for any search that a final comparison needs, and return the scores with it."""
        search: Search | None = None
        if isinstance(comparison, Posterior):
            search = comparison.search(self.mirrors)
        if result is not None and isinstance(comparison, Regression):  # it reads all of replay
            search = comparison.search(result)
        if result is not None and search is not None and self.replay is not None:
            result = result.including(self.replay.wait_for(search))
        return result

    def record(self, step: int, result: BaselineScores | None) -> None:
        """Journal the result of a request."""
        doubt = self.doubt()
        each = [_stored(one, doubt) for one in (result, *result.others)] if result else []
        self.latest, self.others = next(iter(each), None), each[1:]
        for scores in each:
            members = scores.pop("members")
            self._journal.write(EVENT, step=step, **scores)
            if member_scores.varied_parameters(member["parameters"] for member in members):
                metric = scores["metric"]
                self._journal.write(member_scores.EVENT, step=step, metric=metric, members=members)

    def record_last(
        self, step: int, result: BaselineScores, samples: Sequence[Sample], doubt: Doubt
    ) -> None:
        """Journal the result on the samples of the last outputs."""
        iterations = [samples[0].iteration, samples[-1].iteration]
        self.of_last = _stored(result, doubt) | {"iterations": iterations, "step": step}
        del self.of_last["members"]
        self.of_last["phases"] = {}  # they all lie in the last one
        self._journal.write(OF_LAST, **self.of_last)


def _stored(scores: BaselineScores, doubt: Doubt) -> dict[str, Any]:
    """Return the JSON values of a score, given the doubt about its samples."""
    stored = asdict(scores) | {"doubt": (doubt or scores.doubt).value}
    del stored["others"]
    return stored
