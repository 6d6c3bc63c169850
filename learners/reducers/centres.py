"""Rules that look for a centre which no far offer can move much."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from learners.reducers.pairwise import medoid_centred_gram, squared_distances
from learners.reducers.rules import byzantine_ratio, check_gradient_count, weighted_sum
from workflow.errors import ConfigError
from workflow.plugins import MAX_REPEATS, at_most
from workflow.types import Array

ROUNDS = 1000  # of Weiszfeld's iteration, at most; a round takes microseconds
CONVERGED = 1e-8  # way of a round, in usual distances
SMOOTH = 1e-6  # least distance that counts, in usual distances


@dataclass(frozen=True)
class GeometricMedian:
    """The point with the least sum of distances from the offers, converged.

    (Smoothed Weiszfeld: Pillutla et al. 2022, arXiv 1912.13445.) It is a weighted mean of offers,
    and the weights follow from their scalar products alone.
    """

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=0, rule=self)
        gram = medoid_centred_gram(offers, squared_distances(offers))
        return weighted_sum(offers, self.weights(gram))

    def weights(self, gram: Array) -> Array:
        return median_weights(gram)

    def kappa(self, offers: int, liars: int) -> float:
        return 4 * (1 + byzantine_ratio(offers, liars)) ** 2


@dataclass(frozen=True, kw_only=True)
class CentredClipping:
    """The geometric median, moved `rounds` times by the mean of the ways to the offers, of which
    none counts for longer than `radius` times their median.

    (Karimireddy et al. 2021, arXiv 2012.10333, who start at the last step's update and give the
    radius as a length: this rule has no memory, and fits gradients of any size.)
    """

    radius: float = 1.0
    rounds: int = 3

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "rounds")
        if self.radius <= 0 or self.rounds < 1:
            raise ConfigError(f"CentredClipping: wanted radius > 0, rounds >= 1, got {self}.")

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=0, rule=self)
        return weighted_sum(
            offers, self.weights(medoid_centred_gram(offers, squared_distances(offers)))
        )

    def weights(self, gram: Array) -> Array:
        weights = median_weights(gram)
        for _ in range(self.rounds):
            away = distances_from(gram, weights)
            longest = self.radius * np.median(away)
            share = np.minimum(1, np.divide(longest, away, out=np.ones_like(away), where=away > 0))
            weights = weights * (1 - share.mean()) + share / len(share)
        return weights


def median_weights(gram: Array) -> Array:
    """Weights (k,) with which offers of these scalar products add up to their geometric median."""
    k = len(gram)
    weights = np.full(k, 1 / k)
    usual = np.median(np.sqrt(np.diag(gram)))
    for _ in range(ROUNDS):
        away = np.maximum(distances_from(gram, weights), SMOOTH * usual)
        if not away.all():  # most offers are one and the same
            return np.asarray((away == 0) / np.count_nonzero(away == 0))
        new = 1 / away
        new /= new.sum()
        step = new - weights  # of a far lie a tiny weight still is a long way
        weights = new
        if step @ gram @ step <= (CONVERGED * usual) ** 2:
            break
    return weights


def distances_from(gram: Array, weights: Array) -> Array:
    """Distances (k,) of the offers from their sum with these weights, which add up to 1."""
    along = gram @ weights
    return np.asarray(np.sqrt(np.maximum(np.diag(gram) - 2 * along + weights @ along, 0)))
