"""Aggregation rules that select the gradients which are closest together.

Throughout, k is the number of gradients and f is `max_byzantine`, the number of Byzantine workers
tolerated. A rule raises DataError if k is too small.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from learners.reducers.gram_rules import Combined, GramRule, WeighingRule
from learners.reducers.pairwise import distances_from_gram
from learners.reducers.rules import (
    AroundMedian,
    Tolerant,
    byzantine_ratio,
    check_gradient_count,
)
from workflow.data.protocols import Rule
from workflow.data.types import Array
from workflow.errors import DataError

SUBSETS = 20_000  # maximum number of subsets that MinimumDiameter searches


@dataclass(frozen=True, kw_only=True)
class Krum(Tolerant, WeighingRule):
    """Select the gradient that is closest to its k - f nearest, including itself.

    See Blanchard et al. 2017. The neighbour count follows Allouah et al. 2023 (arXiv 2302.01772),
    whose bound requires only k > 2f.

    Attributes:
        max_byzantine: Byzantine workers tolerated, f.
    """

    max_byzantine: int

    def weights(self, gram: Array) -> Array:
        check_gradient_count(gram, more_than=2 * self.max_byzantine, rule=self)
        return _equal(rank_by_score(distances_from_gram(gram), self.max_byzantine)[:1], len(gram))

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        return (
            math.inf
            if max_byzantine > self.max_byzantine
            else 6 * (1 + byzantine_ratio(gradients, self.max_byzantine))
        )


@dataclass(frozen=True, kw_only=True)
class MultiKrum(Tolerant, WeighingRule):
    """Average the k - f gradients with the best Krum scores. Requires k > 2f.

    Attributes:
        max_byzantine: Byzantine workers tolerated, f.
    """

    max_byzantine: int

    def weights(self, gram: Array) -> Array:
        check_gradient_count(gram, more_than=2 * self.max_byzantine, rule=self)
        squared = distances_from_gram(gram)
        best = rank_by_score(squared, self.max_byzantine)[: len(squared) - self.max_byzantine]
        return _equal(best, len(squared))

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        # Krum's bound applies: on average, the best scores are no worse than the honest ones.
        return Krum(max_byzantine=self.max_byzantine).kappa(gradients, max_byzantine)


@dataclass(frozen=True, kw_only=True)
class Bulyan(Tolerant, GramRule):
    """Select k - 2f gradients by repeated Krum, then average around their median.

    In each coordinate, the 2f values farthest from the median are dropped. Requires k >= 4f + 3
    (El Mhamdi et al. 2018, arXiv 1802.07927).

    Attributes:
        max_byzantine: Byzantine workers tolerated, f.
    """

    max_byzantine: int

    def for_gram(self, gram: Array) -> Rule:
        check_gradient_count(gram, more_than=4 * self.max_byzantine + 2, rule=self)
        squared = distances_from_gram(gram)
        left = np.arange(len(gram))
        chosen: list[int] = []
        while len(chosen) < len(gram) - 2 * self.max_byzantine:
            best = rank_by_score(squared[np.ix_(left, left)], self.max_byzantine)[0]
            chosen.append(int(left[best]))
            left = np.delete(left, best)
        selection = np.eye(len(gram))[np.sort(chosen)]
        return Combined(selection, AroundMedian(without=2 * self.max_byzantine))


@dataclass(frozen=True, kw_only=True)
class MinimumDiameter(Tolerant, WeighingRule):
    """Average the subset of k - f gradients with the smallest diameter (MDA).

    Ties go to the smallest sum of squared distances. The search is exhaustive and raises DataError
    beyond 20,000 subsets. Requires k > 2f.

    Attributes:
        max_byzantine: Byzantine workers tolerated, f.
    """

    max_byzantine: int

    def weights(self, gram: Array) -> Array:
        check_gradient_count(gram, more_than=2 * self.max_byzantine, rule=self)
        squared = distances_from_gram(gram)
        keep = len(squared) - self.max_byzantine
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

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        # its mean is off by 2f/(k-f) diameters of the honest set at most, and a squared diameter
        # is at most 2 (k-f) times the mean squared distance from the mean
        usable = max_byzantine <= self.max_byzantine and gradients > 2 * self.max_byzantine
        return 8 * self.max_byzantine**2 / (gradients - self.max_byzantine) if usable else math.inf


def rank_by_score(squared: Array, max_byzantine: int) -> Array:
    """Return indices (k,), best first, by summed squared distance to the k - f nearest.

    Ties, as between mutual nearest neighbours, are broken by farther neighbours so that arrival
    order does not matter.
    """
    sums = np.cumsum(np.sort(squared, axis=1), axis=1)  # column 0: itself
    last = max(len(squared) - max_byzantine - 1, min(1, len(squared) - 1))
    return np.asarray(np.lexsort(sums[:, last:].T[::-1]))


def _equal(chosen: Array, k: int) -> Array:
    """Return weights (k,) that average the chosen gradients."""
    weights = np.zeros(k)
    weights[chosen] = 1 / len(chosen)
    return weights
