"""Scores and baselines of predicted distributions, shared by validation and `billow evaluate`."""

from __future__ import annotations

import math
from functools import cache
from statistics import NormalDist

import numpy as np

from workflow.data.types import Array

LEVELS = 1024  # of a quantile function
BOX_MEAN = "box mean"  # names of the baselines that `gaussian_quantiles` computes
ONE_GAUSSIAN = "one Gaussian"


def quantiles(values: Array) -> Array:
    """Return the quantile function of values (..., n) at LEVELS even steps, (..., LEVELS).

    The mean absolute difference of two of them is the Wasserstein distance W1.
    """
    ranks = (2 * np.arange(LEVELS) + 1) * values.shape[-1] // (2 * LEVELS)
    return np.sort(values, axis=-1)[..., ranks].astype(np.float64)


def crps(draws: Array, truth: Array, *, exhaustive: bool = False) -> Array:
    """Return the continuous ranked probability score of draws (draws, ...) for truth (...).

    This is the unbiased estimate of E|X - truth| - E|X - X'| / 2, or the absolute error of a single
    draw. Unlike the mean error, it is lowest for the true distribution and not for a collapsed one.
    `exhaustive` draws are the whole forecast instead of a sample of it, so X' may be X.
    """
    count = len(draws)
    pairs = count * count if exhaustive else max(1, count * (count - 1))
    weights = (2 * np.arange(count) - count + 1) / pairs
    spread = np.einsum("i,i...->...", weights, np.sort(draws, axis=0))
    return np.asarray(np.abs(draws - truth).mean(axis=0) - spread)


def crps_floor(distance: float, *, halves: bool) -> float:
    """Return the CRPS of a forecast from the true distribution.

    Args:
        distance: The mean W1 between two draws of that distribution.
        halves: They were halves of one cloud, which are sqrt(2) further apart than whole ones.
    """
    return distance / 2 / (math.sqrt(2) if halves else 1)


def split_cloud(cloud: Array, rng: np.random.Generator) -> tuple[Array, Array]:
    """Split clouds (..., n >= 2, features) into random halves, each repeated to n points."""
    count = cloud.shape[-2]
    first, second = np.array_split(rng.permutation(count), 2)
    return cloud[..., np.resize(first, count), :], cloud[..., np.resize(second, count), :]


def gaussian_quantiles(values: Array, levels: int) -> Array:
    """Return the quantiles (..., levels) of the Gaussian with the moments of values (..., n).

    With one level, this is the mean.
    """
    mean = values.mean(axis=-1, keepdims=True)
    std = values.std(axis=-1, keepdims=True)
    return np.asarray(mean + std * _normal_quantiles(levels))


@cache
def _normal_quantiles(levels: int) -> Array:
    return np.array([NormalDist().inv_cdf((i + 0.5) / levels) for i in range(levels)])
