"""Arrays of a sample that already estimate its target, and so are baselines for a model."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.types import Array
from workflow.data.windows.steps import INPUT, POSITIONS
from workflow.errors import ConfigError, DataError

OWN_NAMES = ("model", "mean", "nearest", "persistence", "truth")


def check_named(named: Sequence[str], made: Collection[str], model: object) -> None:
    """Refuse a `validation.baselines` that the arrays of the transforms cannot provide."""
    target = ModelAttributes(model).target
    for name in named:
        if name not in made:
            raise ConfigError(
                f"validation.baselines: the transforms produce {sorted(made)}, but not '{name}'. "
                "Add a transform that produces it."
            )
        if target not in made:
            raise ConfigError("validation.baselines: this model predicts no array of a sample.")
        if name in (target, *OWN_NAMES):
            raise ConfigError(f"validation.baselines: scores already use the name '{name}'.")


def estimates_of(
    arrays: Mapping[str, Array], target: str, named: Sequence[str], *, with_input: bool
) -> dict[str, Array]:
    """Return the `named` arrays, and the input if it fits, in the target's shape.

    Raises:
        DataError: A named array is missing, or has other channels or a finer grid.
    """
    truth = arrays[target]
    on_grid = POSITIONS not in arrays
    found = {}
    if with_input and INPUT in arrays and truth.ndim > 1:
        estimate = _like(_without_parameters(arrays[INPUT], len(truth)), truth, on_grid=on_grid)
        if estimate is not None:
            found[INPUT] = estimate
    for name in named:
        estimate = _like(arrays[name], truth, on_grid=on_grid) if name in arrays else None
        if estimate is None:
            has = f"has shape {arrays[name].shape}" if name in arrays else "is not in the samples"
            raise DataError(
                f"validation.baselines: '{name}' {has}. It must have the channels of '{target}', "
                f"which has shape {truth.shape}, on the same grid or a coarser one."
            )
        found[name] = estimate
    return found


def is_no_estimate(name: str, vrmse: float, named: Sequence[str]) -> bool:
    """Return whether a baseline is an input that is worse than the mean, as another quantity is."""
    return name == INPUT and name not in named and not vrmse < 1


def _without_parameters(inputs: Array, channels: int) -> Array:
    """Drop further channels if they are uniform in space."""
    further = inputs[channels:]
    if inputs.ndim < 2 or np.ptp(further, axis=tuple(range(1, inputs.ndim))).any():
        return inputs
    return inputs[:channels]


def _like(estimate: Array, truth: Array, *, on_grid: bool) -> Array | None:
    """Cells in which only the estimate is invalid get its mean."""
    if estimate.ndim != truth.ndim or len(estimate) != len(truth) or estimate.dtype.kind == "c":
        return None
    is_coarser = all(np.less_equal(estimate.shape, truth.shape))
    if estimate.shape != truth.shape and not (on_grid and is_coarser):
        return None
    if (invalid := np.isnan(estimate)).any():
        axes = tuple(range(1, estimate.ndim))
        total = estimate.sum(axes, keepdims=True, where=~invalid)
        estimate = np.where(invalid, total / (~invalid).sum(axes, keepdims=True), estimate)
    if estimate.shape == truth.shape:
        return estimate
    options = [_interpolated(estimate, truth.shape, centred=centred) for centred in (True, False)]
    return min(options, key=lambda option: float(np.nansum(np.square(option - truth))))


def _interpolated(coarse: Array, shape: tuple[int, ...], *, centred: bool) -> Array:
    """Use cubic splines. A coarse value lies at the centre of its fine cells, or at the first."""
    from scipy import ndimage

    scales = np.divide(coarse.shape[1:], shape[1:])
    offsets = (scales - 1) / 2 if centred else 0.0
    channels = coarse.astype(np.float64)
    return np.array(
        [ndimage.affine_transform(c, scales, offsets, shape[1:], mode="nearest") for c in channels]
    )
