"""Error metrics for predicted particle clouds.

A prediction consists of one or more draws, all of which are scored. The scores of a flow take
column 0 for the momentum u_x.
"""

from __future__ import annotations

import numpy as np
import torch

from learners.components.distances import Chamfer, shared_quantiles
from workflow.data.types import Array
from workflow.scoring.distributions import crps
from workflow.scoring.mixing import MIXED, counter_fraction

CENTRAL = 0.8  # probability mass of the central interval used for coverage and width
STILL = 0.1  # a mean flow below this fraction of the RMS momentum has no direction
AXES = "xyz"
QUANTITIES = tuple(f"{kind} u_{axis}" for kind in ("mean", "std") for axis in AXES)
MOST = 1024  # maximum points per cloud for Chamfer, whose cost is quadratic


def column_key(column: int) -> str:
    """Return what stands for a column in the names of scores: "x", "y", "z", "3", ..."""
    return AXES[column] if column < len(AXES) else str(column)


def quantities(columns: int) -> list[str]:
    """Return the keys of the entries of a `summary`."""
    return [f"{kind} u_{column_key(i)}" for kind in ("mean", "std") for i in range(columns)]


def wasserstein(a: Array, b: Array, power: int) -> Array:
    """Return the exact 1D distance W_p between a (..., n) and b (m,), with shape (...).

    The p-th root of the mean p-th power of the distance between their quantiles (Peyre and Cuturi
    2019, remark 2.30).
    """
    in_a, in_b, share = (t.numpy() for t in shared_quantiles(a.shape[-1], b.shape[-1]))
    apart = np.abs(np.sort(a, axis=-1)[..., in_a] - np.sort(b)[in_b]).astype(np.float64)
    return np.asarray((apart**power @ share) ** (1.0 / power))


def chamfer(clouds: Array, truth: Array) -> Array:
    """Return the Chamfer distances (draws,) of clouds (draws, n, f) from the truth (m, f).

    Both are thinned to at most MOST points.
    """
    a, b = (
        torch.tensor(cloud[..., :: -(-cloud.shape[-2] // MOST), :], dtype=torch.float32)
        for cloud in (clouds, truth)
    )
    with torch.no_grad():
        each = [Chamfer()(cloud[None], b[None]) for cloud in a]
    return torch.cat(each).numpy()


def direction_accuracy(clouds: Array, truth: Array) -> float:
    """Return the fraction of draws whose mean u_x has the true sign; NaN without net flow."""
    along = truth[:, 0].astype(np.float64)
    if abs(along.mean()) < STILL * np.sqrt(np.square(along).mean()):
        return float("nan")
    return float(np.mean(np.sign(clouds[..., 0].mean(axis=1)) == np.sign(along.mean())))


def counter_errors(clouds: Array, truth: Array) -> tuple[float, float]:
    """Return the absolute error of the counter-streaming fraction: per draw, and of their mean.

    Both are NaN unless the true fraction is above 1 %, and else infinite if a draw is not finite.
    Each cloud's fraction refers to its own majority, so a wrong direction is no error here.
    """
    true = float(counter_fraction(truth[:, 0]))
    if true <= MIXED:
        return float("nan"), float("nan")
    if not np.isfinite(clouds).all():
        return float("inf"), float("inf")
    errors = counter_fraction(clouds[..., 0]) - true
    return float(np.abs(errors).mean()), float(abs(errors.mean()))


def auc(positive: Array, negative: Array) -> float:
    """Return the area under the ROC curve of two classes' scores, or NaN if one has none.

    This is the share of pairs in which the positive is higher. A tie counts half, and NaN as wrong.
    """
    if not len(positive) or not len(negative):
        return float("nan")
    higher, lower = (np.sort(scores[~np.isnan(scores)]) for scores in (positive, negative))
    below = np.searchsorted(lower, higher, "left") + np.searchsorted(lower, higher, "right")
    return float(below.sum() / (2 * len(positive) * len(negative)))


# ---------------------------------------------------------------- posterior calibration


def tail_count(draws: int) -> int:
    """Return the rank, counted from either end, of the draws that bound the central interval."""
    return max(1, round(0.5 * (1.0 - CENTRAL) * (draws + 1)))


def nominal_coverage(draws: int) -> float:
    """Return the coverage of a calibrated posterior, or NaN if there are too few draws.

    The value is exact for any number of draws because all ranks of the truth are equally likely.
    """
    inside = 1.0 - 2.0 * tail_count(draws) / (draws + 1)
    return inside if inside > 0 else float("nan")


def summary(clouds: Array, columns: int = 3) -> Array:
    """Return the mean and std of the first columns of clouds (..., n, f), (..., 2 * columns)."""
    u = clouds[..., :columns].astype(np.float64)
    return np.concatenate([u.mean(axis=-2), u.std(axis=-2)], axis=-1)


def interval(draws: Array) -> tuple[Array, Array]:
    """Return the lower and upper bounds of the central interval of draws (draws, ...)."""
    ordered, beyond = np.sort(draws, axis=0), tail_count(len(draws))
    return ordered[beyond - 1], ordered[len(draws) - beyond]


def coverage(clouds: Array, truth: Array, columns: int = 3) -> float:
    """Return the fraction of the true `summary` statistics inside the central interval."""
    if not nominal_coverage(len(clouds)) > 0:
        return float("nan")
    low, high = interval(summary(clouds, columns))
    of_truth = summary(truth, columns)
    return float(np.mean((low <= of_truth) & (of_truth <= high)))


def quantity_scores(
    clouds: Array, truth: Array, columns: int = 3, *, exhaustive: bool = False
) -> dict[str, float]:
    """Return "crps <name>" and, given enough draws, "covered <name>" for each of `quantities`."""
    drawn, true = summary(clouds, columns), summary(truth, columns)
    scores = {"crps": crps(drawn, true, exhaustive=exhaustive)}
    if nominal_coverage(len(clouds)) > 0:
        low, high = interval(drawn)
        scores["covered"] = (low <= true) & (true <= high)
    names = quantities(min(columns, truth.shape[1]))
    return {
        f"{score} {name}": float(value)
        for score, values in scores.items()
        for name, value in zip(names, values, strict=True)
    }


def interval_width(clouds: Array) -> float:
    """Return the width of the central interval of column 0's mean, a measure of sharpness."""
    if not nominal_coverage(len(clouds)) > 0:
        return float("nan")
    low, high = interval(clouds[..., 0].astype(np.float64).mean(axis=1))
    return float(high - low)
