"""Aggregation rules that select the gradients which are closest together.

Throughout, k is the number of gradients and `liars` the number of Byzantine workers tolerated. A
rule raises DataError if k is too small.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from learners.reducers.pairwise import distances_from_gram, squared_distances
from learners.reducers.rules import (
    byzantine_ratio,
    check_byzantine_count,
    check_gradient_count,
    mean_around_median,
    weighted_sum,
)
from workflow.errors import DataError
from workflow.types import Array

SUBSETS = 20_000  # maximum number of subsets that MinimumDiameter searches


@dataclass(frozen=True, kw_only=True)
class Krum:
    """Select the gradient that is closest to its k - liars nearest, including itself.

    See Blanchard et al. 2017. The neighbour count follows Allouah et al. 2023 (arXiv 2302.01772),
    whose bound requires only k > 2 x liars.
    """

    liars: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.liars, self)

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=2 * self.liars, rule=self)
        return np.array(offers[rank_by_score(squared_distances(offers), self.liars)[0]], np.float32)

    def weights(self, gram: Array) -> Array:
        check_gradient_count(gram, more_than=2 * self.liars, rule=self)
        return _equal(rank_by_score(distances_from_gram(gram), self.liars)[:1], len(gram))

    def kappa(self, offers: int, liars: int) -> float:
        return math.inf if liars > self.liars else 6 * (1 + byzantine_ratio(offers, self.liars))


@dataclass(frozen=True, kw_only=True)
class MultiKrum:
    """Average the k - liars gradients with the best Krum scores. Requires k > 2 x liars."""

    liars: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.liars, self)

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=2 * self.liars, rule=self)
        return weighted_sum(offers, self._chosen(squared_distances(offers)))

    def weights(self, gram: Array) -> Array:
        check_gradient_count(gram, more_than=2 * self.liars, rule=self)
        return self._chosen(distances_from_gram(gram))

    def _chosen(self, squared: Array) -> Array:
        best = rank_by_score(squared, self.liars)[: len(squared) - self.liars]
        return _equal(best, len(squared))

    def kappa(self, offers: int, liars: int) -> float:
        # Krum's bound applies: on average, the best scores are no worse than the honest ones.
        return Krum(liars=self.liars).kappa(offers, liars)


@dataclass(frozen=True, kw_only=True)
class Bulyan:
    """Select k - 2 x liars gradients by repeated Krum, then average around their median.

    In each coordinate, the 2 x liars values farthest from the median are dropped. Requires k >= 4 x
    liars + 3 (El Mhamdi et al. 2018, arXiv 1802.07927).
    """

    liars: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.liars, self)

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=4 * self.liars + 2, rule=self)
        squared = squared_distances(offers)
        left = np.arange(len(offers))
        chosen: list[int] = []
        while len(chosen) < len(offers) - 2 * self.liars:
            best = rank_by_score(squared[np.ix_(left, left)], self.liars)[0]
            chosen.append(int(left[best]))
            left = np.delete(left, best)
        return mean_around_median(offers[np.sort(chosen)], without=2 * self.liars)


@dataclass(frozen=True, kw_only=True)
class MinimumDiameter:
    """Average the subset of k - liars gradients with the smallest diameter (MDA).

    Ties go to the smallest sum of squared distances. The search is exhaustive and raises DataError
    beyond 20,000 subsets. Requires k > 2 x liars.
    """

    liars: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.liars, self)

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=2 * self.liars, rule=self)
        return weighted_sum(offers, self._chosen(squared_distances(offers)))

    def weights(self, gram: Array) -> Array:
        check_gradient_count(gram, more_than=2 * self.liars, rule=self)
        return self._chosen(distances_from_gram(gram))

    def _chosen(self, squared: Array) -> Array:
        keep = len(squared) - self.liars
        if (sets := math.comb(len(squared), keep)) > SUBSETS:
            raise DataError(
                f"{self} can search at most {SUBSETS:,} subsets of {keep} gradients, got {sets:,}. "
                "Use MultiKrum, which is as robust and needs only pairwise distances."
            )
        subsets = np.array(list(combinations(range(len(squared)), keep)))
        widest, total = np.zeros(sets), np.zeros(sets)
        for i, j in combinations(range(keep), 2):
            between = squared[subsets[:, i], subsets[:, j]]
            np.maximum(widest, between, out=widest)
            total += between
        return _equal(subsets[np.lexsort((total, widest))[0]], len(squared))

    def kappa(self, offers: int, liars: int) -> float:
        # its mean is off by 2f/(k-f) diameters of the honest set at most, and a squared diameter
        # is at most 2 (k-f) times the mean squared distance from the mean
        usable = liars <= self.liars and offers > 2 * self.liars
        return 8 * self.liars**2 / (offers - self.liars) if usable else math.inf


def rank_by_score(squared: Array, liars: int) -> Array:
    """Return indices (k,), best first, by summed squared distance to the k - liars nearest.

    Ties, as between mutual nearest neighbours, are broken by farther neighbours so that arrival
    order does not matter.
    """
    sums = np.cumsum(np.sort(squared, axis=1), axis=1)  # column 0: itself
    last = max(len(squared) - liars - 1, min(1, len(squared) - 1))
    return np.asarray(np.lexsort(sums[:, last:].T[::-1]))


def _equal(chosen: Array, offers: int) -> Array:
    """Return weights (k,) that average the chosen gradients."""
    weights = np.zeros(offers)
    weights[chosen] = 1 / len(chosen)
    return weights
