"""Signs in a rollout's error that point to its cause."""

from __future__ import annotations

from enum import StrEnum

import numpy as np

from workflow.data.types import Array

DRIFT_SHARE = 0.5  # of the RMS error, for the error of the mean
EDGE_CELLS = 2
EDGE_EXCESS = 2.0  # of the RMS error near the edges over that of the rest
ROUGHER = 4.0  # than the truth


class Symptom(StrEnum):
    DRIFT = "the mean of a field drifts"
    EDGES = "the error lies at the edges"
    ROUGHNESS = "short waves grow"


def symptoms_of(prediction: Array, truth: Array) -> set[Symptom]:
    """Examine the channel of a prediction (channels, *grid) that has the largest relative error."""
    valid = [i for i, true in enumerate(truth) if not np.isnan(true).all()]
    if not valid or any(np.isnan(prediction[i] - truth[i]).all() for i in valid):
        return set()
    relative = [_relative_error(prediction[i], truth[i]) for i in valid]
    channel = valid[np.nan_to_num(relative, posinf=0).argmax()]
    error = prediction[channel].astype(np.float64) - truth[channel]
    found = {Symptom.ROUGHNESS} if is_rougher(prediction[channel], truth[channel]) else set()
    if np.nanmean(error) ** 2 > DRIFT_SHARE**2 * np.nanmean(error**2):
        found.add(Symptom.DRIFT)
    inner = np.zeros(error.shape, bool)
    inner[tuple(slice(EDGE_CELLS, -EDGE_CELLS) for _ in error.shape)] = True
    squares = np.nan_to_num(error) ** 2
    if inner.any() and squares[~inner].mean() > EDGE_EXCESS**2 * squares[inner].mean():
        found.add(Symptom.EDGES)
    return found


def _relative_error(prediction: Array, truth: Array) -> float:
    return float(np.nanmean(np.square(prediction - truth, dtype=np.float64)) / np.nanvar(truth))


def is_rougher(field: Array, reference: Array) -> bool:
    """Return whether much more of a field's variance lies between neighbouring cells."""
    return _roughness(field) > ROUGHER * _roughness(reference)


def _roughness(field: Array) -> float:
    values = field.astype(np.float64)
    jumps = sum(np.nansum(np.diff(values, axis=axis) ** 2) for axis in range(values.ndim))
    mean = np.nansum(values) / np.isfinite(values).sum()
    return float(np.divide(jumps, np.nansum((values - mean) ** 2)))
