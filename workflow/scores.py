"""Scores of predicted distributions, shared by validation and `billow evaluate`."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from workflow.types import Array

LEVELS = 1024


def quantiles(values: Array) -> Array:
    """Return the quantile function of values (..., n) at LEVELS even steps, (..., LEVELS).

    The mean absolute difference of two of them is the Wasserstein distance W1.
    """
    ranks = (2 * np.arange(LEVELS) + 1) * values.shape[-1] // (2 * LEVELS)
    return np.sort(values, axis=-1)[..., ranks].astype(np.float64)


def crps(draws: Array, truth: Array) -> Array:
    """Return the continuous ranked probability score of draws (draws, ...) for truth (...).

    This is the unbiased estimate of E|X - truth| - E|X - X'| / 2, or the absolute error of a single
    draw. Unlike the mean error, it is lowest for the true distribution and not for a collapsed one.
    """
    count = len(draws)
    weights = (2 * np.arange(count) - count + 1) / max(1, count * (count - 1))
    spread = np.einsum("i,i...->...", weights, np.sort(draws, axis=0))
    return np.asarray(np.abs(draws - truth).mean(axis=0) - spread)


def scored_column(model: object) -> int:
    """Return the column of a cloud by which a model is compared with its baselines."""
    named = (getattr(model, name, None) for name in ("flow_column", "focus"))
    return next((column for column in named if isinstance(column, int)), 0)


def split_cloud(cloud: Array, rng: np.random.Generator) -> tuple[Array, Array]:
    """Split clouds (..., n >= 2, features) into random halves, each repeated to n points."""
    count = cloud.shape[-2]
    one, other = np.array_split(rng.permutation(count), 2)
    return cloud[..., np.resize(one, count), :], cloud[..., np.resize(other, count), :]


def verdict(metric: str, value: float, baselines: Mapping[str, float], floor: float | None) -> str:
    """State a model's error beside those of its baselines, and whether it loses to any."""
    shown = {"model": value, **baselines, **({} if floor is None else {"sampling floor": floor})}
    text = f"{metric}: " + ", ".join(f"{name} {error:.3g}" for name, error in shown.items())
    better = [name for name, error in baselines.items() if not value <= error]
    return f"{text}. The model LOSES to: {', '.join(better)}." if better else f"{text}."
