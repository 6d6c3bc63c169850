"""Aggregation rules that find a centre which is robust to outliers."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from learners.reducers.gram_rules import WeighingRule
from learners.reducers.rules import byzantine_ratio
from workflow.data.plugins import MAX_REPEATS, at_most
from workflow.data.types import Array
from workflow.errors import ConfigError

ROUNDS = 1000  # maximum Weiszfeld iterations; each takes microseconds
CONVERGED = 1e-8  # step length at convergence, relative to the median distance
SMOOTH = 1e-6  # distance floor, relative to the median distance


@dataclass(frozen=True)
class GeometricMedian(WeighingRule):
    """The point that minimises the sum of distances to the gradients.

    Smoothed Weiszfeld iteration (Pillutla et al. 2022, arXiv 1912.13445) is run to convergence. The
    result is a weighted mean whose weights depend only on the Gram matrix.
    """

    def weights(self, gram: Array) -> Array:
        return median_weights(gram)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        return 4 * (1 + byzantine_ratio(gradients, max_byzantine)) ** 2


@dataclass(frozen=True, kw_only=True)
class CentredClipping(WeighingRule):
    """Start at the geometric median and move by the mean clipped difference to the gradients.

    Karimireddy et al. 2021 (arXiv 2012.10333) start at the previous update and use an absolute
    radius. This variant is stateless and scale-invariant.

    Attributes:
        radius: Clipping radius, relative to the median distance from the current centre.
        rounds: Number of iterations.
    """

    radius: float = 1.0
    rounds: int = 3

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "rounds")
        if self.radius <= 0 or self.rounds < 1:
            raise ConfigError(f"CentredClipping requires radius > 0, rounds >= 1, got {self}.")

    def weights(self, gram: Array) -> Array:
        weights = median_weights(gram)
        for _ in range(self.rounds):
            away = distances_from(gram, weights)
            longest = self.radius * np.median(away)
            share = np.minimum(1, np.divide(longest, away, out=np.ones_like(away), where=away > 0))
            weights = weights * (1 - share.mean()) + share / len(share)
        return weights


def median_weights(gram: Array) -> Array:
    """Return the weights (k,) that combine the gradients into their geometric median."""
    k = len(gram)
    weights = np.full(k, 1 / k)
    usual = np.median(np.sqrt(np.diag(gram)))
    for _ in range(ROUNDS):
        away = np.maximum(distances_from(gram, weights), SMOOTH * usual)
        if not away.all():  # most gradients are identical
            return np.asarray((away == 0) / np.count_nonzero(away == 0))
        new = 1 / away
        new /= new.sum()
        step = new - weights  # even a tiny weight on a distant outlier moves the centre far
        weights = new
        if step @ gram @ step <= (CONVERGED * usual) ** 2:
            break
    return weights


def distances_from(gram: Array, weights: Array) -> Array:
    """Return each gradient's distance (k,) from the weighted mean; weights must sum to 1."""
    along = gram @ weights
    return np.asarray(np.sqrt(np.maximum(np.diag(gram) - 2 * along + weights @ along, 0)))
