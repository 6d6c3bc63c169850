"""Errors of guessed clouds and spectra, as pure functions.

Clouds are of electrons: columns 0 to 2 are momentum x, y, z [m_e c]. A guess of a cloud is one or
more draws, and every draw counts.
"""

from __future__ import annotations

import numpy as np
import torch

from learners.distances import Chamfer, shared_quantiles
from workflow.types import Array

CENTRAL = 0.8  # of the draws: the interval that coverage and width are of
STILL = 0.1  # a mean flow below this share of the rms momentum has no direction
AXES = "xyz"
MOST = 1024  # points of a cloud that Chamfer looks at: its time grows with their square


def wasserstein(a: Array, b: Array, power: int) -> Array:
    """W_p of numbers a (..., n) from b (m,), exact for any n and m: (...).

    The p-th root of the mean p-th power of the distance between their quantiles (Peyre and Cuturi
    2019, remark 2.30).
    """
    in_a, in_b, share = (t.numpy() for t in shared_quantiles(a.shape[-1], b.shape[-1]))
    apart = np.abs(np.sort(a, axis=-1)[..., in_a] - np.sort(b)[in_b]).astype(np.float64)
    return np.asarray((apart**power @ share) ** (1.0 / power))


def chamfer(clouds: Array, truth: Array) -> Array:
    """Mean distance to the nearest neighbour, both ways summed, of clouds (draws, n, f) from the
    truth (m, f), of both at most MOST points: (draws,)."""
    a, b = (
        torch.tensor(cloud[..., :: -(-cloud.shape[-2] // MOST), :], dtype=torch.float32)
        for cloud in (clouds, truth)
    )
    with torch.no_grad():
        each = [Chamfer()(cloud[None], b[None]) for cloud in a]
    return torch.cat(each).numpy()


def direction_accuracy(clouds: Array, truth: Array) -> float:
    """Share of draws whose mean u_x has the sign of the truth's; NaN where that has no flow."""
    along = truth[:, 0].astype(np.float64)
    if abs(along.mean()) < STILL * np.sqrt(np.square(along).mean()):
        return float("nan")
    return float(np.mean(np.sign(clouds[..., 0].mean(axis=1)) == np.sign(along.mean())))


# ---------------------------------------------------------------- is the posterior one?


def tail_count(draws: int) -> int:
    """How many draws lie beyond each end of the central interval."""
    return max(1, round(0.5 * (1.0 - CENTRAL) * (draws + 1)))


def nominal_coverage(draws: int) -> float:
    """How often a truth that is one more draw lies in the central interval: exact for any number
    of draws, as all ranks are equally likely. NaN when there are too few."""
    inside = 1.0 - 2.0 * tail_count(draws) / (draws + 1)
    return inside if inside > 0 else float("nan")


def summary(clouds: Array) -> Array:
    """Mean and spread of each momentum component of clouds (..., n, f): (..., 6)."""
    u = clouds[..., :3].astype(np.float64)
    return np.concatenate([u.mean(axis=-2), u.std(axis=-2)], axis=-1)


def interval(draws: Array) -> tuple[Array, Array]:
    """Both ends of the central interval of draws (draws, ...)."""
    ordered, beyond = np.sort(draws, axis=0), tail_count(len(draws))
    return ordered[beyond - 1], ordered[len(draws) - beyond]


def coverage(clouds: Array, truth: Array) -> float:
    """Share of the numbers of `summary` that lie within the draws' central interval."""
    if not nominal_coverage(len(clouds)) > 0:
        return float("nan")
    low, high = interval(summary(clouds))
    of_truth = summary(truth)
    return float(np.mean((low <= of_truth) & (of_truth <= high)))


def interval_width(clouds: Array) -> float:
    """Of the central interval of the draws' mean u_x [m_e c]: the sharpness of the posterior."""
    if not nominal_coverage(len(clouds)) > 0:
        return float("nan")
    low, high = interval(clouds[..., 0].astype(np.float64).mean(axis=1))
    return float(high - low)
