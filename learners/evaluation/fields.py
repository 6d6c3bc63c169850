"""One-step and rollout errors of a field surrogate, beside those of persistence."""

from __future__ import annotations

import csv
import json
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from learners.networks import build_network, on_available_device
from learners.state.snapshots import with_weights
from learners.surrogate import Surrogate
from workflow.errors import DataError
from workflow.types import Array
from workflow.windows.rollout import Rollout, masked_like
from workflow.windows.steps import INPUT

Arrays = Mapping[str, Array]
ROUNDING = 2.0**-22  # a relative spread of this size is rounding of float32
DOUBLE_ROUNDING = 2.0**-44
SHOWN_STEPS = 8


def vrmse(prediction: Array, truth: Array) -> Array:
    """Return the RMS error over the spatial standard deviation of the truth, per channel.

    Both arrays are (channels, *grid); a vector counts as one channel. The result is NaN where the
    truth is uniform, and infinite where the prediction is not finite. Cells in which the truth is
    NaN are left out.
    """
    exact = truth.reshape(len(truth) if truth.ndim > 1 else 1, -1).astype(np.float64)
    invalid, cells = np.isnan(exact), np.full(len(exact), exact.shape[1])
    if masked := invalid.any():
        cells, exact[invalid] = (cells - invalid.sum(axis=1)).clip(1), 0

    def rms(values: Array) -> Array:
        if masked:
            values[invalid] = 0
        return np.asarray(np.sqrt(np.einsum("ij,ij->i", values, values) / cells))

    mean = exact.sum(axis=1) / cells
    spread, error = rms(exact - mean[:, None]), rms(prediction.reshape(exact.shape) - exact)
    rounding = DOUBLE_ROUNDING if truth.dtype == np.float64 else ROUNDING
    spread[spread <= rounding * np.abs(mean)] = np.nan
    return np.asarray(np.where(np.isfinite(error), error, np.inf) / spread)


def make_predictor(
    model: Any, state: Arrays, normaliser: Any, moments: Arrays, *, seed: int, target: str
) -> Callable[[Arrays], Array]:
    """Return a function from the inputs of one sample to its predicted target, in their units."""
    surrogate = _surrogate(model, state, normaliser, moments, seed)
    inputs = [name for name in model.needs() if name != target]
    return lambda arrays: surrogate.predict({n: arrays[n][None] for n in inputs})[target][0]


def _surrogate(model: Any, state: Arrays, normaliser: Any, moments: Arrays, seed: int) -> Surrogate:
    model = on_available_device(model)
    network = with_weights(build_network(model, seed), state).eval()
    about = {"source": {"masked": True}}  # test data may have invalid cells
    return Surrogate(
        model=model,
        network=network,
        about=about,
        examples={},
        normaliser=normaliser,
        moments=moments,
    )


class LossEvaluation:
    """Averages a model's own loss terms, for outputs that only its loss can compare with a target.

    The arguments are those of `make_predictor`.
    """

    def __init__(
        self, model: Any, state: Arrays, normaliser: Any, moments: Arrays, *, seed: int, target: str
    ) -> None:
        self._surrogate = _surrogate(model, state, normaliser, moments, seed)
        self._needs, self._target = [*model.needs()], target
        self._terms: list[dict[str, float]] = []

    def is_needed(self, arrays: Arrays) -> bool:
        """Return whether the output for a sample has another shape than its target."""
        inputs = {name: arrays[name][None] for name in self._needs if name != self._target}
        output = self._surrogate.predict_normalised(inputs)[self._target]
        return tuple(output.shape[1:]) != arrays[self._target].shape

    def add(self, arrays: Arrays) -> None:
        """Score a sample."""
        self._terms.append(self._surrogate.losses({n: arrays[n][None] for n in self._needs}))

    def write(self, folder: Path) -> str:
        """Save losses.json, with null for values that are not finite, and return a table."""
        count = len(self._terms)
        means = {name: sum(t[name] for t in self._terms) / count for name in self._terms[0]}
        valid = {name: mean if math.isfinite(mean) else None for name, mean in means.items()}
        results = {"format": 1, "samples": count, "losses": valid}
        (folder / "losses.json").write_text(json.dumps(results, indent=1))
        rows = (f"{name:20}{mean:13.4g}" for name, mean in means.items())
        return "\n".join([f"mean loss of {count} samples", *rows])


@dataclass
class _Trajectory:
    """A rollout of one sample, and where it stands."""

    rollout: Rollout
    given: Arrays  # the inputs of the last step, without the frames
    prediction: Array  # of that step
    position: int


class FieldEvaluation:
    """Accumulates errors over samples, holding one rollout per trajectory in memory.

    Args:
        predict: See `make_predictor`.
        target: Name of the predicted array.
        history: Frames of the target at the start of "input"; 0 if it has none.
        horizon: Steps after which a rollout restarts from the truth.
        interpolate: Whether inputs that are uniform in space change linearly between samples.
    """

    def __init__(
        self,
        predict: Callable[[Arrays], Array],
        *,
        target: str,
        history: int,
        horizon: int,
        interpolate: bool = True,
    ) -> None:
        self._predict = predict
        self._target = target
        self._history = history
        self._horizon = horizon
        self._interpolate = interpolate
        self._trajectories: dict[Hashable, _Trajectory] = {}
        self._errors: dict[int, list[Array]] = {}  # steps -> (model and persistence, channels)
        self._example: tuple[Array, Array] | None = None

    @np.errstate(all="ignore")  # a rollout may diverge
    def add(
        self, arrays: Arrays, trajectory: Hashable, position: int, *, scored: bool = True
    ) -> None:
        """Score a sample. `position` counts model steps along its trajectory and may skip some.

        A sample that is not `scored` only starts or continues a rollout.
        """
        truth = arrays[self._target]
        inputs = {name: array for name, array in arrays.items() if name != self._target}
        prediction = self._predict(inputs)
        if prediction.shape != truth.shape:
            raise DataError(
                f"The model predicts shape {prediction.shape}, but the target has {truth.shape}."
            )
        self._example = truth, prediction
        if not self._history:
            self._score(1, truth, prediction)
            return
        end = self._history * len(truth)  # of the frames in the input
        given = {**inputs, INPUT: inputs[INPUT][end:]}
        fresh = Rollout(inputs[INPUT][None, :end], self._history)
        if scored:
            self._score(1, truth, prediction, fresh.start[0])
        running = self._trajectories.get(trajectory)
        if running is None or not self._can_reach(running, given, position):
            fresh.advance(prediction[None])
            self._trajectories[trajectory] = _Trajectory(fresh, given, prediction, position)
            return
        self._advance(running, given, position)
        if scored:
            self._score(running.rollout.steps, truth, running.prediction, running.rollout.start[0])

    def _can_reach(self, running: _Trajectory, given: Arrays, position: int) -> bool:
        """Return whether a position is within the horizon, and the inputs until then are known."""
        steps = position - running.position
        if not 0 < steps <= self._horizon - running.rollout.steps:
            return False
        if steps == 1:
            return True
        return self._interpolate and all(_is_uniform(given[n] - running.given[n]) for n in given)

    def _advance(self, running: _Trajectory, given: Arrays, position: int) -> None:
        """Feed the model its own output up to `position`, where its other inputs are `given`."""
        rollout = running.rollout
        steps = position - running.position
        for left in reversed(range(steps)):
            if not rollout.diverged:
                now = _between(given, running.given, left / steps)
                inputs = rollout.next_input(now[INPUT][None])[0]
                running.prediction = self._predict({**now, INPUT: inputs})
            rollout.advance(running.prediction[None])
        running.given = given
        running.position = position

    def _score(self, steps: int, truth: Array, *predictions: Array) -> None:
        for start in predictions[1:]:  # nothing is predicted where it was invalid
            truth = masked_like(start, truth)
        self._errors.setdefault(steps, []).append(np.stack([vrmse(p, truth) for p in predictions]))

    def results(self, channels: Sequence[str]) -> dict[str, Any]:
        """Return the mean VRMSE of one step, of rollouts, by channel and by number of steps."""
        first = np.stack(self._errors[1])
        if np.isnan(first).all():
            raise DataError("VRMSE is undefined, because every target is uniform in space.")
        if len(channels) != first.shape[2]:
            channels = [f"channel {i}" for i in range(first.shape[2])]
        later = [errors for steps, some in self._errors.items() if steps > 1 for errors in some]
        return {
            "format": 1,
            "one_step": _means(first),
            "rollout": _means(np.stack(later)) if later else None,
            "channels": {name: _means(first[..., i : i + 1]) for i, name in enumerate(channels)},
            "steps": {n: _means(np.stack(self._errors[n])) for n in sorted(self._errors)},
        }

    def text(self, results: Mapping[str, Any]) -> str:
        """Format `results` as a table."""
        rows = [("one-step" if self._history else "all channels", results["one_step"])]
        rows += [(f"  {name}", means) for name, means in results["channels"].items()]
        if results["rollout"]:
            steps = [*results["steps"]][1:]
            shown = np.unique(np.geomspace(1, len(steps), SHOWN_STEPS).round().astype(int)) - 1
            rows += [("rollout", results["rollout"])]
            rows += [(f"  {steps[i]} steps", results["steps"][steps[i]]) for i in shown]
        lines = [f"{'VRMSE':20}" + "".join(f"{column:>13}" for column in results["one_step"])]
        for name, means in rows:
            cells = (f"{v:.4g}" if isinstance(v, float) else str(v) for v in means.values())
            lines.append(f"{name:20}" + "".join(f"{c.replace('nan', '-'):>13}" for c in cells))
        return "\n".join(lines)

    def write(self, folder: Path, results: Mapping[str, Any]) -> None:
        """Save vrmse.json, with null for values that are not finite, and vrmse.csv."""
        valid = json.loads(json.dumps(results), parse_constant=lambda _: None)
        (folder / "vrmse.json").write_text(json.dumps(valid, indent=1))
        with (folder / "vrmse.csv").open("w", newline="") as file:
            table = csv.DictWriter(file, ["steps", *results["one_step"]])
            table.writeheader()
            table.writerows({"steps": n, **means} for n, means in results["steps"].items())

    def draw(self, folder: Path, results: Mapping[str, Any]) -> None:
        """Save vrmse.png: the error by step, and the first channel of the last sample."""
        from matplotlib.figure import Figure

        assert self._example is not None
        figure = Figure(figsize=(14, 3.5), layout="constrained")
        curves, *panels = (figure.add_subplot(1, 4, i + 1) for i in range(4))
        steps = results["steps"]
        for name in ("model", "persistence") if self._history else ("model",):
            curves.plot([*steps], [means[name] for means in steps.values()], ".-", label=name)
        curves.set(xlabel="steps", ylabel="VRMSE")
        curves.legend()
        truth, prediction = (np.atleast_2d(array)[0] for array in self._example)
        prediction = masked_like(truth, prediction)
        shown = {"truth": truth, "prediction": prediction, "error": prediction - truth}
        limit = float(np.nanmax(truth) - np.nanmin(truth)) / 2 or 1.0
        for axes, (title, values) in zip(panels, shown.items(), strict=True):
            axes.set_title(title)
            if values.ndim == 1:
                axes.plot(values)
                continue
            plane = values[len(values) // 2] if values.ndim == 3 else values
            low = -limit if title == "error" else float(np.nanmin(truth))
            image = axes.imshow(
                plane, origin="lower", cmap="RdBu_r", vmin=low, vmax=low + 2 * limit
            )
            figure.colorbar(image)
        figure.savefig(folder / "vrmse.png")


def _between(first: Arrays, second: Arrays, weight: float) -> Arrays:
    """Interpolate linearly; a weight of 0 gives exactly `first`."""
    if not weight:
        return first
    return {name: first[name] + (second[name] - first[name]) * weight for name in first}


def _is_uniform(array: Array) -> bool:
    return not np.ptp(np.nan_to_num(array), axis=tuple(range(1, array.ndim))).any()


def _means(errors: Array) -> dict[str, float]:
    """Average errors (samples, predictors, channels) where they are defined."""
    defined = ~np.isnan(errors[:, 0])
    means = [float(e[defined].mean()) if defined.any() else math.nan for e in errors.swapaxes(0, 1)]
    named = dict(zip(("model", "persistence"), means, strict=False))
    return {**named, "samples": int(defined.any(axis=1).sum())}
