"""Compare the model with trivial baselines on held-out samples, as part of validation.

A falling loss does not show that a model is useful. Each comparison runs in one learner, and scores
the model's output beside predictions that need no training. Lower is better.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, ClassVar

import numpy as np

from workflow import scores
from workflow.context_arrays import without_context
from workflow.model_abilities import (
    Draws,
    ModelAttributes,
    PredictingLearner,
    Predicts,
    Reconstructs,
    predicts_cloud,
    supports,
    takes_context,
)
from workflow.protocols import Imagines
from workflow.recipes import Deferred
from workflow.scores import quantiles, split_cloud
from workflow.state.journal import Journal
from workflow.training.validation.held_out import HeldOutWindows
from workflow.training.validation.scoring import Arrays, Normalisation
from workflow.transform_abilities import SharesScale
from workflow.types import Array, Sample
from workflow.windows.rollout import latest_frame
from workflow.windows.steps import INPUT, single_step, step_shapes

EVENT = "validation/baselines"
MIN_SAMPLES = 3  # in one comparison
MAX_SAMPLES = 64
MAX_BYTES = 2**21  # of more than the minimum
HUGE_BYTES = 2**24  # one such sample is enough
INTERVAL_S = 1.0  # minimum time between comparisons
DRAWS = 4  # posterior draws per sample


@dataclass(frozen=True, kw_only=True)
class BaselineScores:
    """The result of a comparison. Its fields are those of the journal event.

    Attributes:
        metric: What was measured.
        value: The model's error; infinite if its output is not finite.
        baselines: Their errors, by name.
        floor: The error that sampling noise alone would cause, if there is any.
        beaten_by: The baselines that are better than the model.
    """

    metric: str
    value: float
    baselines: dict[str, float]
    floor: float | None
    beaten_by: list[str]


def _scores(
    metric: str, value: float, baselines: dict[str, float], floor: float | None = None
) -> BaselineScores:
    if not math.isfinite(value):
        value = math.inf
    beaten_by = [name for name, error in baselines.items() if error < value]
    return BaselineScores(
        metric=metric, value=value, baselines=baselines, floor=floor, beaten_by=beaten_by
    )


@dataclass(frozen=True)
class Comparison(Deferred):
    """The argument of the learner's `method`, which then returns `BaselineScores`.

    The result is None if the output does not have the expected shape.

    Attributes:
        samples: Their arrays, not normalised.
        normalisation: That of the run.
        history: The number of input frames. Of a sample with several steps, the last is used.
    """

    method: ClassVar[str]
    samples: Sequence[Arrays]
    normalisation: Normalisation
    history: int

    def _stacked(self) -> dict[str, Array]:
        steps = [single_step(without_context(sample), self.history) for sample in self.samples]
        return {name: np.stack([step[name] for step in steps]) for name in steps[0]}

    def _normalised(self, raw: Arrays) -> dict[str, Array]:
        return {name: self.normalisation.normalise(name, array) for name, array in raw.items()}


@dataclass(frozen=True)
class _CloudComparison(Comparison):
    """Compares the distributions of one column of the array `cloud`, in physical units."""

    method = "imagine"
    cloud: str
    column: int

    def _quantiles(self, clouds: Array) -> Array:
        return quantiles(clouds[..., self.column])

    def _generated(self, output: Mapping[str, Any], count: int) -> Array | None:
        """Return the quantiles of the learner's clouds, if there are `count` with all columns."""
        clouds = output.get("clouds")
        columns = self.samples[0][self.cloud].shape[-1:]
        if clouds is None or len(clouds) != count or clouds.shape[2:] != columns:
            return None
        clouds = self.normalisation.denormalise(self.cloud, clouds)
        found = self._quantiles(clouds)
        return found if np.isfinite(clouds).all() else found * math.nan


@dataclass(frozen=True)
class Reconstruction(_CloudComparison):
    """Shows the model half of each cloud, and scores it against the other half."""

    def apply(self, method: Callable[[Any], Any]) -> BaselineScores | None:
        raw = self._stacked()
        shown, hidden = split_cloud(raw[self.cloud], np.random.default_rng(0))
        output = method(self._normalised({**raw, self.cloud: shown}))
        generated = self._generated(output, len(hidden))
        if generated is None:
            return None
        seen = self._quantiles(shown)
        truth = self._quantiles(hidden)

        def distance(prediction: Array) -> float:
            return float(np.abs(prediction - truth).mean())

        baselines = {
            scores.BOX_MEAN: distance(scores.gaussian_quantiles(seen, 1)),
            scores.ONE_GAUSSIAN: distance(scores.gaussian_quantiles(seen, scores.LEVELS)),
        }
        metric = f"W1 of {self.cloud}[{self.column}]"
        return _scores(metric, distance(generated), baselines, floor=distance(seen))


@dataclass(frozen=True)
class Posterior(_CloudComparison):
    """Scores the model's draws beside another box, chosen at random or by its `spectra`."""

    spectra: Sequence[str]

    def apply(self, method: Callable[[Any], Any]) -> BaselineScores | None:
        raw = self._stacked()
        arrays = self._normalised(raw)
        count = len(self.samples)
        output = method({name: np.concatenate([array] * DRAWS) for name, array in arrays.items()})
        generated = self._generated(output, DRAWS * count)
        if generated is None:
            return None
        truth = self._quantiles(raw[self.cloud])
        value = float(scores.crps(generated.reshape(DRAWS, *truth.shape), truth).mean())

        # The mean over all pairs includes the zero distance of each box from itself.
        between_boxes = float(np.abs(truth[:, None] - truth).mean()) * count / (count - 1)
        baselines = {"random box": scores.crps_floor(between_boxes, halves=False)}
        spectra = [arrays[name].reshape(count, -1) for name in self.spectra if name in arrays]
        if spectra:
            features = np.hstack(spectra)
            closest = [scores.nearest(features, features[i], excluded=i) for i in range(count)]
            baselines["nearest spectrum"] = float(np.abs(truth[closest] - truth).mean())

        first, second = split_cloud(raw[self.cloud], np.random.default_rng(0))
        between_halves = float(np.abs(self._quantiles(first) - self._quantiles(second)).mean())
        floor = scores.crps_floor(between_halves, halves=True)
        return _scores(f"CRPS of {self.cloud}[{self.column}]", value, baselines, floor)


@dataclass(frozen=True)
class Regression(Comparison):
    """Scores a prediction of `target` in normalised units, in which the channels are comparable."""

    method = "predict"
    inputs: Sequence[str]
    target: str

    def apply(self, method: Callable[[Any], Any]) -> BaselineScores | None:
        raw = self._stacked()
        arrays = self._normalised(raw)
        truth = arrays[self.target].astype(np.float64)
        previous = self._previous_target(raw)
        prediction = method(arrays).get(self.target)
        if prediction is None or prediction.shape != truth.shape:
            return None
        valid = ~np.isnan(truth if previous is None else truth + previous)
        if not valid.any():
            return None

        def rmse(guess: Array) -> float:
            return float(np.sqrt(np.square(guess - truth).mean(where=valid)))

        baselines = {}
        if previous is not None:
            baselines["persistence"] = rmse(previous)
        axes = (0, *range(2, truth.ndim))  # all but the channels
        cells = valid.sum(axes, keepdims=True).clip(1)
        mean = truth.sum(axes, where=valid, keepdims=True) / cells
        if mean.size < truth.size:
            baselines["mean"] = rmse(mean)
        if not baselines:
            return None
        return _scores(f"RMSE of normalised {self.target}", rmse(prediction), baselines)

    def _previous_target(self, raw: Arrays) -> Array | None:
        """Return the first input, or its latest frame, that has the shape of the target.

        It is normalised as the target, because an input has moments of its own.
        """
        shape = raw[self.target].shape
        normaliser = self.normalisation.normaliser
        history = normaliser.history if supports(normaliser, SharesScale) else 0
        for name in self.inputs:
            if name == self.target or name not in raw or raw[name].ndim != len(shape):
                continue
            candidate = raw[name]
            if history and len(shape) > 1:
                candidate = latest_frame(candidate, history, channels=shape[1])
            if candidate.shape == shape:
                return self.normalisation.normalise(self.target, candidate)
        return None


def make_comparison(
    model: object, samples: Sequence[Sample], normalisation: Normalisation, history: int = 0
) -> Comparison | None:
    """Return the comparison that suits a model, if any. This reads no array's values."""
    attributes = ModelAttributes(model)
    cloud = attributes.declared_cloud
    target = attributes.declared_target
    inputs = attributes.inputs or ()
    if takes_context(model) and supports(model, Predicts):  # it need not name the usual arrays
        target = attributes.target
        inputs = inputs or (INPUT,)
    if cloud is None and target is None:
        return None
    shapes = step_shapes(samples[0].arrays, history)
    chosen = _choose(samples, shapes)
    common = (chosen, normalisation, history)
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
    if target is not None and target in shapes:
        return Regression(*common, inputs, target)
    return None


def _choose(samples: Sequence[Sample], shapes: Mapping[str, tuple[int, ...]]) -> list[Arrays]:
    """Return a selection of bounded size, which is the same on every call."""
    first = samples[0].arrays
    step_bytes = sum(math.prod(shapes[name]) * first[name].dtype.itemsize for name in first)
    least = 1 if step_bytes > HUGE_BYTES else MIN_SAMPLES
    count = min(MAX_SAMPLES, max(least, MAX_BYTES // max(1, step_bytes)))
    chosen = np.sort(np.random.default_rng(0).permutation(len(samples))[:count])
    return [samples[i].arrays for i in chosen]


class BaselineMonitor:
    """Decides when to compare a run's model with its baselines, and journals the scores.

    Attributes:
        latest: The fields of the last `BaselineScores`, for the summary.
    """

    def __init__(self, model: object, learner: object, journal: Journal) -> None:
        self._model = model
        self._journal = journal
        self._supported = {
            "predict": supports(learner, PredictingLearner),
            "imagine": supports(learner, Imagines),
        }
        self._due_at = 0.0  # time.monotonic()
        self.latest: dict[str, Any] | None = None

    def due(self) -> bool:
        """Return whether it is time for another comparison."""
        return time.monotonic() >= self._due_at

    def request(self, windows: HeldOutWindows, normalisation: Normalisation) -> Comparison | None:
        """Return a comparison, if there is one for the model that the learner can run."""
        comparison = make_comparison(self._model, windows.samples(), normalisation, windows.history)
        if comparison is None or not self._supported[comparison.method]:
            return None
        self._due_at = time.monotonic() + INTERVAL_S
        return comparison

    def record(self, step: int, result: BaselineScores | None) -> None:
        """Journal the result of a request."""
        self.latest = None if result is None else asdict(result)
        if self.latest is not None:
            self._journal.write(EVENT, step=step, **self.latest)
