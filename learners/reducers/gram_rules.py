"""The two phases of a rule that compares whole gradients.

Such a rule decides from the Gram matrix alone, which is a sum over the coordinates. What it has
decided is a *fitted* rule, which works coordinate by coordinate. Aggregators can therefore divide
both phases among themselves; see `learners.peers.robust.gram_sum`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from learners.reducers.pairwise import check_finite, precise_gram, recentred
from learners.reducers.rules import BLOCK, check_gradient_count, weighted_sum
from workflow.averaging.traits import RuleTraits
from workflow.protocols import Rule, Weighing
from workflow.types import Array


class GramRule(ABC):
    """A rule whose decisions follow from the inner products of the gradients."""

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=0, rule=self)
        gradients = np.ascontiguousarray(gradients, np.float32)
        gram = precise_gram(gradients)
        if not np.isfinite(gram).all():
            check_finite(gradients)
        return self.for_gram(gram)(gradients)

    @abstractmethod
    def for_gram(self, gram: Array) -> Rule:
        """Return the fitted rule for gradients with these inner products (k, k).

        Raises:
            DataError: There are too few gradients.
        """


class WeighingRule(GramRule):
    """A weighted mean of the gradients; see `Weighing`."""

    @abstractmethod
    def weights(self, gram: Array) -> Array: ...

    def for_gram(self, gram: Array) -> Rule:
        return _weighted(self, gram)


def fit_rule(rule: Rule, gram: Array) -> Rule:
    """Return the fitted form of a rule, or a coordinate-wise rule as it is."""
    if isinstance(rule, GramRule):
        return rule.for_gram(gram)
    return _weighted(rule, gram) if isinstance(rule, Weighing) else rule


def _weighted(rule: Weighing, gram: Array) -> Rule:
    return WeightedSum(rule.weights(recentred(gram)))


def after_combining(matrix: Array, rule: Rule, gram: Array) -> Rule:
    """Return the fitted rule that applies `rule` to `matrix @ gradients`, for a matrix (m, k)."""
    traits = RuleTraits.of(rule)
    if traits.of_sums:
        return WeightedSum(matrix.mean(axis=0))
    if traits.uses_gram:
        combined = matrix @ gram @ matrix.T
        rule = fit_rule(rule, (combined + combined.T) / 2)
    if isinstance(rule, WeightedSum):
        return WeightedSum(rule.shares @ matrix)
    return Combined(matrix, rule)


def works_by_column(rule: Rule) -> bool:
    """Return whether a rule, which may be a fitted one, can take the coordinates in any blocks."""
    if isinstance(rule, Combined):
        return works_by_column(rule.rule)
    return isinstance(rule, WeightedSum) or bool(getattr(rule, "by_column", False))


@dataclass(frozen=True, eq=False)
class WeightedSum:
    """Adds the gradients with these weights (k,)."""

    shares: Array = field(repr=False)

    def __call__(self, gradients: Array) -> Array:
        return weighted_sum(gradients, self.shares)


@dataclass(frozen=True, eq=False)
class Combined:
    """Applies a rule to `matrix @ gradients`."""

    matrix: Array = field(repr=False)
    rule: Rule

    @cached_property
    def _first_equal(self) -> Array:
        """For each row, the first one that equals it. Most do if few gradients are left out."""
        rows = [row.tobytes() for row in self.matrix]
        return np.array([rows.index(row) for row in rows], np.int64)

    def __call__(self, gradients: Array) -> Array:
        from learners.reducers import kernels  # imported lazily: numba is slow to load

        given = np.ascontiguousarray(gradients, np.float32)
        matrix = np.ascontiguousarray(self.matrix, np.float32)

        def put(begin: int, end: int, block: Array) -> None:
            kernels.put_combinations(given, begin, end, matrix, self._first_equal, block)

        return aggregate_transformed((len(matrix), given.shape[1]), put, self.rule)


def aggregate_transformed(
    shape: tuple[int, int], put: Callable[[int, int, Array], None], rule: Rule
) -> Array:
    """Apply a rule to gradients (k, d) whose columns `put(begin, end, block)` writes.

    A coordinate-wise rule runs block by block, so the full array is never materialised.
    """
    rows, size = shape
    width = min(BLOCK, size) if works_by_column(rule) else size
    block = np.empty((rows, width), dtype=np.float32)
    updates = []
    for begin in range(0, size, width):
        if size - begin < width:
            block = np.empty((rows, size - begin), dtype=np.float32)
        put(begin, begin + block.shape[1], block)
        updates.append(rule(block))
    return np.concatenate(updates)
