"""Scores and baselines of predicted distributions, shared by validation and `billow evaluate`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import cache
from statistics import NormalDist

import numpy as np

from workflow.data.types import Array
from workflow.scoring.doubts import Doubt

TIE = 1.05  # errors within this factor of each other are equal
NEGLIGIBLE_VRMSE = 1e-3  # loses to nothing, not even to the persistence of a steady state
EVALUATION_SAMPLES = 32  # that a learner gathers at once, which bounds its memory
LEVELS = 1024  # of a quantile function
BOX_MEAN = "box mean"  # names of the baselines that `gaussian_quantiles` computes
ONE_GAUSSIAN = "one Gaussian"
MIXED = 0.01  # a box with a larger `counter_fraction` contains both flows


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


def counter_fraction(flow: Array) -> Array:
    """Return the share (...) of the momenta u_x (..., n) that oppose the majority: 0 to 0.5."""
    return np.asarray(np.minimum((flow > 0).mean(axis=-1), (flow < 0).mean(axis=-1)))


def vortex_score(clouds: Array) -> float:
    """Return (1 - |mean u_x| / rms u_x) / 2, averaged over clouds (..., points, features).

    For two cold, opposite beams this is their `counter_fraction`. Unlike that count, it also rises
    while a young vortex only broadens the beam. It is NaN if a u_x, column 0, is not finite.
    """
    flow = clouds[..., 0].astype(np.float64)
    if not np.isfinite(flow).all():
        return math.nan
    rms = np.sqrt(np.square(flow).mean(axis=-1))
    ordered = np.divide(np.abs(flow.mean(axis=-1)), rms, out=np.ones_like(rms), where=rms > 0)
    return max(0.0, float(np.mean(1 - ordered)) / 2)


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


def nearest(candidates: Array, query: Array) -> int:
    """Return the index of the candidate (candidates, features) closest to a query (features,)."""
    distances = np.square(candidates - query).sum(axis=1)
    return int(distances.argmin())


def better_baselines(value: float, baselines: Mapping[str, float], metric: str = "") -> list[str]:
    """Return the baselines that a model loses to. A tie is no loss, but an error of NaN is."""
    if metric.startswith("VRMSE") and value < NEGLIGIBLE_VRMSE:
        return []
    return [name for name, error in baselines.items() if TIE * error < value or np.isnan(value)]


def verdict(
    metric: str,
    value: float,
    baselines: Mapping[str, float],
    floor: float | None,
    doubt: Doubt = Doubt.NONE,
) -> str:
    """State a model's error beside those of its baselines, and by how much it wins or loses."""
    shown = {"model": value, **baselines, **({} if floor is None else {"sampling floor": floor})}
    text = f"{metric}: " + ", ".join(f"{name} {error:.3g}" for name, error in shown.items())
    better = better_baselines(value, baselines, metric)
    if not baselines:
        return f"{text}."
    best = min(baselines, key=baselines.__getitem__)
    beaten = [name for name, error in baselines.items() if TIE * value < error]
    outcome = doubt.sentence() if doubt else f"The model wins against: {', '.join(beaten)}."
    if better:
        outcome = f"The model LOSES to: {', '.join(better)}."
    if not better and best not in beaten:
        return f"{text}. The model ties with {best}."
    if not (baselines[best] > 0 and math.isfinite(value)):
        return f"{text}. {outcome}"
    ratio = format_ratio(value / baselines[best])
    return f"{text}. {outcome} Its error is {ratio} times that of the best baseline, {best}."


def format_ratio(ratio: float) -> str:
    """Format a ratio of errors with two decimals, or two digits if it is far from 1."""
    return f"{ratio:.2f}" if 0.1 <= ratio < 1000 else f"{ratio:.2g}"


def counted(count: int, noun: str) -> str:
    """Return "1 step" or "2 steps"."""
    return f"{count} {noun}{'s' * (count != 1)}"
