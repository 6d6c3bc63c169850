"""One-step and rollout errors of a field surrogate, beside those of persistence."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from learners.inference.surrogate import Surrogate
from learners.networks import load_network
from learners.runtime.devices import describe_device
from workflow.data.abilities.context_arrays import context_of
from workflow.data.arrays import locality, scratch
from workflow.data.contract import DataContract
from workflow.data.types import Array
from workflow.data.windows.rollout import latest_frame, masked_like
from workflow.data.windows.steps import INPUT, POSITIONS
from workflow.errors import DataError
from workflow.scoring.channel_errors import ChannelScales
from workflow.scoring.cost import StepTimer, describe_threads
from workflow.scoring.doubts import Doubt, doubt_of_errors
from workflow.scoring.drift_and_power import DriftAndPower, table_lines
from workflow.scoring.estimates import estimates_of, is_no_estimate
from workflow.scoring.field_scores import (
    ENSEMBLE_COLUMNS,
    EQUAL_CELLS,
    FIELD_SCORES,
    Cells,
    SpreadFloors,
    TrueField,
    draws_differ,
    ensemble_scores,
)
from workflow.scoring.field_scores import vrmse as vrmse
from workflow.scoring.member_scores import Origin, by_member, varied_parameters
from workflow.scoring.outcome import NEGLIGIBLE_VRMSE, verdict
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.scoring.rollouts import RolloutEvaluator, Scored
from workflow.system.csv_cells import write_table
from workflow.system.tracebacks import describe_error

Arrays = Mapping[str, Array]
SHOWN_STEPS = 8
PICTURE_SIDE = 2048  # cells
CORNER = 32  # cells along each axis
TRIAL_DRAWS = 8  # that tell whether a model is stochastic


def make_surrogate(
    model: Any, state: Arrays, normaliser: Any, moments: Arrays, *, seed: int, step: int = 0
) -> Surrogate:
    """Return the model of a checkpoint, for test data that may have invalid cells."""
    model, network = load_network(model, seed, state)
    return Surrogate(
        model=model,
        network=network,
        about={**DataContract(masked=True).to_stored(), "seed": seed, "step": step},
        examples={},
        normaliser=normaliser,
        moments=moments,
    )


class SamplePredictor:
    """Maps the inputs of one sample to its target, in their units. Each call has a new seed."""

    def __init__(self, surrogate: Surrogate, target: str, seed: int) -> None:
        self._surrogate = surrogate
        self._target = target
        self._inputs = [name for name in surrogate.model.needs() if name != target]
        self._rng = np.random.default_rng(seed)

    def __call__(self, arrays: Arrays) -> Array:
        return np.asarray(self.predict_batch([arrays])[0])

    def predict_batch(self, samples: Sequence[Arrays]) -> Array:
        batch = {name: _stacked([arrays[name] for arrays in samples]) for name in self._inputs}
        with self._surrogate.seeded(int(self._rng.integers(2**62))), _naming_shapes(batch):
            outputs = self._surrogate.results("predict", batch)
        return np.asarray(outputs[self._target])

    def runtime(self) -> str:
        """Return what the predictions run on."""
        if "onnx" in self._surrogate.about:
            return f"{describe_threads('CPU', torch.get_num_threads())}, onnxruntime"
        return describe_threads(describe_device(self._surrogate.device), torch.get_num_threads())

    def is_stochastic(self, arrays: Arrays) -> bool:
        """Return whether the predictions for a sample differ by more than rounding."""
        with suppress(Exception):  # a network for one grid refuses others in its own way
            if corner := _corner(arrays, self._target):
                return self._draws_differ(corner)
        return self._draws_differ(arrays)

    def _draws_differ(self, arrays: Arrays) -> bool:
        draws = np.stack([self(arrays) for _ in range(TRIAL_DRAWS)])
        return draws_differ(draws, arrays[self._target])


@contextmanager
def _naming_shapes(batch: Arrays) -> Iterator[None]:
    """Raise DataError if the network refuses a batch, as one for another grid does."""
    try:
        yield
    except (RuntimeError, AssertionError, IndexError) as e:
        shapes = {name: array.shape[1:] for name, array in batch.items()}
        raise DataError(
            f"The model fails on samples of the shapes {shapes}: {describe_error(e)}"
        ) from e


def _corner(arrays: Arrays, target: str) -> Arrays | None:
    """Return a small part of a sample on a large grid, for trials."""
    fields = {name: a for name, a in arrays.items() if a.ndim == arrays[target].ndim > 1}
    grid = locality.coarsest_grid([a.shape[1:] for a in fields.values()]) if fields else None
    if grid is None or math.prod(grid) <= locality.FEWEST_CELLS or POSITIONS in arrays:
        return None
    cells = [np.arange(min(length, CORNER)) for length in grid]
    return {**arrays, **{n: a[locality.index_of(cells, grid, a.shape)] for n, a in fields.items()}}


def _stacked(arrays: Sequence[Array]) -> Array:
    """Like `np.stack`, without a copy of a single array."""
    return np.asarray(arrays[0])[None] if len(arrays) == 1 else scratch.stack(arrays)


class MeanLosses:
    """Averages a model's loss terms, for outputs that only its loss can compare with a target."""

    def __init__(self, surrogate: Surrogate, target: str) -> None:
        self._surrogate = surrogate
        self._needs, self._target = [*surrogate.model.needs()], target
        self._terms: list[dict[str, float]] = []

    def is_needed(self, arrays: Arrays) -> bool:
        """Return whether the output for a sample has another shape than its target."""
        with suppress(Exception):  # see `is_stochastic`
            if (corner := _corner(arrays, self._target)) and not self._has_other_shape(corner):
                return False
        return self._has_other_shape(arrays)

    def _has_other_shape(self, arrays: Arrays) -> bool:
        inputs = {name: arrays[name][None] for name in self._needs if name != self._target}
        with _naming_shapes(inputs):
            output = self._surrogate.predict_normalised(inputs)[self._target]
        return tuple(output.shape[1:]) != arrays[self._target].shape

    def add(self, arrays: Arrays) -> None:
        """Score a sample."""
        names = [*self._needs, *context_of(arrays)]
        self._terms.append(self._surrogate.losses({name: arrays[name][None] for name in names}))

    def write(self, folder: Path) -> str:
        """Save losses.json, with null for values that are not finite, and return a table."""
        count = len(self._terms)
        means = {name: sum(t[name] for t in self._terms) / count for name in self._terms[0]}
        valid = {name: mean if math.isfinite(mean) else None for name, mean in means.items()}
        results = {"format": 1, "samples": count, "losses": valid}
        (folder / "losses.json").write_text(json.dumps(results, indent=1))
        rows = (f"{name:20}{mean:13.4g}" for name, mean in means.items())
        return "\n".join([f"mean loss of {count} samples", *rows])


class _Example(NamedTuple):
    """The prediction that a plot shows: the worst of those with the most steps."""

    steps: int
    error: float
    channel: int  # that with the largest error
    truth: Array  # of that channel
    prediction: Array
    origin: Origin | None


class FieldEvaluation:
    """The tables and pictures of `billow evaluate`: single steps, and a `RolloutEvaluator`'s.

    Args:
        predict: A `SamplePredictor`.
        target: Name of the predicted array.
        history: Frames of the target at the start of "input"; 0 if it has none.
        horizon: Steps after which a rollout restarts from the truth.
        interpolate: Whether inputs that are uniform in space change linearly between samples.
        draws: Predictions per sample. With several, "model" is the mean error of a single one.
        nearest: Gives the baseline of a model without a history.
        periodic: See `DriftAndPower`.
        baselines: Arrays that estimate the target.
        steps: The length of the rollouts beyond the data; see `RolloutEvaluator.conclude`.
        scales: Those of the training data.
        **options: Those of `RolloutEvaluator`.

    Attributes:
        timer: Has the times of the single steps.
    """

    def __init__(
        self,
        predict: Callable[[Arrays], Array],
        *,
        target: str,
        history: int,
        horizon: int,
        interpolate: bool = True,
        draws: int = 1,
        nearest: Callable[[Arrays], Array] | None = None,
        periodic: bool | Sequence[bool] | None = False,
        baselines: Sequence[str] = (),
        steps: int | None = None,
        scales: ChannelScales | None = None,
        **options: Any,
    ) -> None:
        self._drift_and_power = DriftAndPower(periodic)
        self._rollouts = RolloutEvaluator(
            self._predict_batch,
            history=history,
            horizon=horizon,
            unforced=interpolate,
            scales=scales,
            **options,
        )
        self.timer = StepTimer()
        self._floors = SpreadFloors(scales, is_table=options.get("is_table", False))
        self._baselines = baselines
        self._steps = steps
        self._draws = draws
        self._nearest = nearest
        self._columns: list[str] = []
        self._compared_with: list[str] = []
        self._hidden = ""  # a baseline that has turned out to be none
        self._predict = predict
        self._target = target
        self._history = history
        self._errors: dict[int, list[Array]] = {}  # steps -> (columns, channels)
        self._example: _Example | None = None
        self._origin: Origin | None = None  # of the latest sample
        self._by_origin: list[tuple[Origin, Arrays]] = []

    @np.errstate(all="ignore")  # a rollout may diverge
    def add(
        self,
        arrays: Arrays,
        trajectory: Hashable,
        position: int,
        *,
        scored: bool = True,
        cells: Cells = EQUAL_CELLS,
        origin: Origin | None = None,
        whole_spread: Sequence[float] = (),
    ) -> list[Scored]:
        """Score a sample, and return the rollouts that have met it.

        `position` counts model steps along its trajectory and may skip some. A sample that is not
        `scored` only starts or continues a rollout. A patch has the `whole_spread` of its `Sample`.
        """
        truth = arrays[self._target]
        inputs = {name: array for name, array in arrays.items() if name != self._target}
        prediction = _stacked([self._timed(inputs, truth) for _ in range(self._draws)])
        if prediction.shape[1:] != truth.shape:
            raise DataError(
                f"The model predicts shape {prediction[0].shape}, but the target has {truth.shape}."
            )
        self._origin = origin
        estimates = estimates_of(
            arrays, self._target, self._baselines, with_input=not self._history
        )
        if not self._history:
            if self._nearest:
                estimates = {"nearest": self._nearest(inputs), **estimates}
            key = object() if POSITIONS in arrays else trajectory  # designs follow no time
            field = self._floors.true_field(key, truth, cells, whole_spread=whole_spread)
            self._score(1, truth, field, cells, prediction, estimates)
            return []
        start = latest_frame(inputs[INPUT][None], self._history, len(truth))[0]
        valid = masked_like(start, truth)  # nothing is predicted where it was invalid
        field = self._floors.true_field(trajectory, valid, cells, start=start)
        self._rollouts.observe(inputs, truth, trajectory, position)
        met = self._rollouts.follow(
            inputs, truth, trajectory, position, cells=cells, first=prediction
        )
        if not scored:
            return met
        self._score(1, valid, field, cells, prediction, {"persistence": start, **estimates})
        for one in met:
            if one.steps > 1:
                baselines = {"persistence": one.start, **estimates}
                self._score(one.steps, one.truth, one.field, cells, one.draws, baselines)
        return met

    def _timed(self, inputs: Arrays, like: Array) -> Array:
        with self.timer.timing(1, like.shape[1:]):
            return self._predict(inputs)

    def _predict_batch(self, samples: Sequence[Arrays], like: Array) -> Array:
        if isinstance(self._predict, SamplePredictor):
            return self._predict.predict_batch(samples)
        return np.stack([self._predict(arrays) for arrays in samples])

    def _score(
        self, steps: int, truth: Array, field: TrueField, cells: Cells, draws: Array, others: Arrays
    ) -> None:
        guesses = {"model": draws, **{name: guess[None] for name, guess in others.items()}}
        self._compared_with = [*others]
        columns = {
            name + f" {score.name}" * (score is not FIELD_SCORES[0]): score.of_draws(field, guess)
            for score in FIELD_SCORES
            for name, guess in guesses.items()
        }
        if self._draws > 1:
            columns |= zip(ENSEMBLE_COLUMNS, ensemble_scores(draws, field), strict=True)
        if self._draws > 1 and self._history:
            columns["persist_crps"] = field.crps(guesses["persistence"])
        self._columns = [*columns]
        self._offer_example(steps, columns["model"], truth, draws[0])
        if self._history:
            self._drift_and_power.add(steps, draws[0], truth, cells.weights)
        self._errors.setdefault(steps, []).append(np.stack([*columns.values()]))
        if self._origin is not None:
            names = guesses if steps == 1 else ["rollout"]
            self._by_origin.append((self._origin, dict(zip(names, columns.values(), strict=False))))

    def _offer_example(self, steps: int, errors: Array, truth: Array, prediction: Array) -> None:
        errors = np.where(np.isnan(errors), 0, errors)
        channel = int(errors.argmax())
        truth, prediction = (_picture(np.atleast_2d(f)[channel]) for f in (truth, prediction))
        new = _Example(steps, float(errors.sum()), channel, truth, prediction, self._origin)
        old = self._example
        if old is None or (new.steps, new.error) >= (old.steps, old.error):
            self._example = new

    @np.errstate(all="ignore")
    def results(self, channels: Sequence[str], doubt: Doubt = Doubt.NONE) -> dict[str, Any]:
        """Return the mean VRMSE of one step, of rollouts, by channel and by number of steps.

        `doubt` is that about the samples.
        """
        first = np.stack(self._errors[1])
        if np.isnan(first).all():
            raise DataError("VRMSE is undefined, because every target is uniform in space.")
        if len(channels) != first.shape[2]:
            channels = [f"channel {i}" for i in range(first.shape[2])]
        later = [errors for steps, some in self._errors.items() if steps > 1 for errors in some]
        input_error = _means(first, self._columns).get(INPUT, 0.0)
        if is_no_estimate(INPUT, input_error, self._baselines):
            self._hidden = INPUT
        means = partial(_means, columns=self._columns, hidden=self._hidden)
        by_origin = (
            (origin, {name: e for name, e in errors.items() if name != self._hidden})
            for origin, errors in self._by_origin
        )
        doubt = doubt or self._doubt_of_errors(first, means(first))
        results: dict[str, Any] = {
            "format": 1,
            "doubt": doubt.value,
            **({"draws": self._draws} if self._draws > 1 else {}),
            "one_step": means(first),
            "rollout": means(np.stack(later)) if later else None,
            "channels": {name: means(first[..., i : i + 1]) for i, name in enumerate(channels)},
            "steps": {n: means(np.stack(self._errors[n])) for n in sorted(self._errors)},
            "members": by_member(by_origin),
        }
        if self._history:
            findings = self._rollouts.conclude(channels, steps=self._steps)
            results["verdict"] = findings.verdict.doubted(doubt).to_stored()
            results["drift_and_power"] = self._drift_and_power.results(channels)
        return results

    def _baseline_errors(self, means: Mapping[str, float]) -> dict[str, float]:
        return {name: means[name] for name in self._compared_with if name in means} | {"mean": 1.0}

    def _doubt_of_errors(self, errors: Array, means: Mapping[str, float]) -> Doubt:
        """Compare the single steps, (samples, columns, channels), with the best baseline's."""
        columns = dict(zip(self._columns, errors.swapaxes(0, 1), strict=True))
        columns["mean"] = np.where(np.isnan(columns["model"]), np.nan, 1.0)
        baselines = self._baseline_errors(means)
        best = columns[min(baselines, key=baselines.__getitem__)]
        return doubt_of_errors(columns["model"], best, NEGLIGIBLE_VRMSE)

    def text(self, results: Mapping[str, Any]) -> str:
        """Format `results` as a table."""
        rows = [("one-step" if self._history else "all channels", results["one_step"])]
        rows += [(f"  {name}", means) for name, means in results["channels"].items()]
        if results["rollout"]:
            steps = [*results["steps"]][1:]
            shown = np.unique(np.geomspace(1, len(steps), SHOWN_STEPS).round().astype(int)) - 1
            rows += [("rollout", results["rollout"])]
            rows += [(f"  {steps[i]} steps", results["steps"][steps[i]]) for i in shown]
        lines = [f"{'VRMSE':20}" + "".join(f" {column:>12}" for column in results["one_step"])]
        for name, means in rows:
            cells = (f"{v:.4g}" if isinstance(v, float) else str(v) for v in means.values())
            lines.append(f"{name:20}" + "".join(f"{c.replace('nan', '-'):>13}" for c in cells))
        if self._draws > 1:
            lines.append(
                f"The model is stochastic; {self._draws} draws were scored. If it is calibrated, "
                "their spread equals mean_error, the error of their mean. Judge it by its crps."
            )
        else:
            own = results["one_step"]
            baselines, doubt = self._baseline_errors(own), Doubt(results["doubt"])
            lines.append(verdict("VRMSE", own["model"], baselines, None, doubt))
        if of_rollouts := RolloutVerdict.from_stored(results.get("verdict")):
            lines += [*table_lines(results["drift_and_power"]), *of_rollouts.sentences()]
        return "\n".join(lines)

    def write(self, folder: Path, results: Mapping[str, Any]) -> None:
        """Save vrmse.json, with null for values that are not finite, and vrmse.csv."""
        valid = json.loads(json.dumps(results), parse_constant=lambda _: None)
        (folder / "vrmse.json").write_text(json.dumps(valid, indent=1))
        with (folder / "vrmse.csv").open("w", newline="") as file:
            rows = ({"steps": n, **means} for n, means in results["steps"].items())
            write_table(file, ["steps", *results["one_step"]], rows)

    def draw(self, folder: Path, results: Mapping[str, Any]) -> None:
        """Save vrmse.png: the error by step, and the worst channel of the worst rollout."""
        from matplotlib.figure import Figure

        example = self._example
        assert example is not None
        figure = Figure(figsize=(14, 3.5), layout="constrained")
        curves, *panels = (figure.add_subplot(1, 4, i + 1) for i in range(4))
        steps = results["steps"]
        for name in [name for name in self._columns if name in results["one_step"]]:
            curves.plot([*steps], [means[name] for means in steps.values()], ".-", label=name)
        curves.set(xlabel="steps", ylabel="VRMSE")
        curves.legend()
        truth = example.truth
        prediction = masked_like(truth, example.prediction)
        what = "prediction"
        if self._history:
            what = "one step" if example.steps == 1 else f"rollout of {example.steps} steps"
        shown = {"truth": truth, what: prediction, "error": prediction - truth}
        limit = float(np.nanmax(truth) - np.nanmin(truth)) / 2 or 1.0
        for axes, (title, values) in zip(panels, shown.items(), strict=True):
            axes.set_title(title)
            if values.ndim == 1:
                axes.plot(values)
                continue
            low = -limit if title == "error" else float(np.nanmin(truth))
            image = axes.imshow(
                values, origin="lower", cmap="RdBu_r", vmin=low, vmax=low + 2 * limit
            )
            figure.colorbar(image)
        title = [*results["channels"]][example.channel]
        if example.origin is not None:
            title += f" of {example.origin}"
        figure.suptitle(title, parse_math=False, wrap=True)
        figure.savefig(folder / "vrmse.png")
        _draw_members(folder / "parameters.png", results["members"])


def _picture(values: Array) -> Array:
    """Return a copy of the cells that a plot shows."""
    plane = values[len(values) // 2] if values.ndim == 3 else values
    step = math.ceil(max(plane.shape) / PICTURE_SIDE) if plane.ndim > 1 else 1
    return plane[(slice(None, None, step),) * plane.ndim].copy()


def _draw_members(file: Path, members: Sequence[Mapping[str, Any]]) -> None:
    """Draw each member's errors against each parameter that varies, if any does."""
    from matplotlib.figure import Figure

    if not (names := varied_parameters(member["parameters"] for member in members)):
        return
    columns = min(len(names), 4)
    rows = math.ceil(len(names) / columns)
    figure = Figure(figsize=(4.5 * columns, 3.5 * rows), layout="constrained")
    for place, name in enumerate(names, 1):
        axes = figure.add_subplot(rows, columns, place)
        x = np.array([member["parameters"].get(name, math.nan) for member in members])
        for column in dict.fromkeys(column for member in members for column in member["errors"]):
            axes.plot(x, [m["errors"].get(column, math.nan) for m in members], "o", label=column)
        axes.set_xlabel(name, parse_math=False)
        axes.set(ylabel="VRMSE", yscale="log")
        if 0 < 100 * x.min() < x.max():
            axes.set_xscale("log")
    figure.legend(handles=axes.lines, loc="outside upper center", ncols=3)
    figure.savefig(file)


def _means(errors: Array, columns: Sequence[str], hidden: str = "") -> dict[str, float]:
    """Average errors (samples, columns, channels) where they are defined."""
    defined = ~np.isnan(errors[:, 0])
    means = [float(e[defined].mean()) if defined.any() else math.nan for e in errors.swapaxes(0, 1)]
    pairs = zip(columns, means, strict=True)
    named = {name: mean for name, mean in pairs if name.partition(" ")[0] != hidden}
    return {**named, "samples": int(defined.any(axis=1).sum())}
