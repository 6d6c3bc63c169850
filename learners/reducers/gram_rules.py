"""The two phases of a rule that compares whole gradients.

Such a rule decides from the Gram matrix alone, which is a sum over the coordinates. What it has
decided is a *fitted* rule, which works coordinate by coordinate. Aggregators can therefore divide
both phases among themselves; see `learners.peers.phases.gram_sum`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from learners.reducers.pairwise import check_finite, precise_gram, recentred
from learners.reducers.rules import (
    Median,
    TensorRule,
    TrimmedMean,
    apply_rule,
    check_gradient_count,
    takes_blocks,
)
from workflow.averaging.traits import RuleTraits
from workflow.data.protocols import Rule, Weighing
from workflow.data.types import Array

if TYPE_CHECKING:
    from torch import Tensor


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
    if type(rule) in (Median, TrimmedMean):
        trim = rule.trim if isinstance(rule, TrimmedMean) else (len(matrix) - 1) // 2
        check_gradient_count(matrix, more_than=2 * trim, rule=rule)
        return _trimmed_combinations(matrix, trim)
    return Combined(matrix, rule)


def _trimmed_combinations(matrix: Array, trim: int) -> Rule:
    """Return the trimmed mean of `matrix @ gradients`, without computing equal rows many times.

    After mixing, most rows are equal. The copies of a row beyond the first `trim` change none of
    the values that are dropped, so they only add to the sum.
    """
    equal = defaultdict(list)
    for row in matrix:
        equal[row.tobytes()].append(row)
    commonest = max(equal.values(), key=len)
    if len(commonest) >= len(matrix) - trim:  # all others are dropped, in every coordinate
        return WeightedSum(commonest[0])
    kept = len(matrix) - 2 * trim
    compared = [row for rows in equal.values() for row in rows[:trim]]
    added = np.sum([len(rows[trim:]) / kept * rows[0] for rows in equal.values()], axis=0)
    if len(compared) == 2 * trim:
        return WeightedSum(added)
    share = (len(compared) - 2 * trim) / kept
    return Combined(np.array([added, *compared]), _FirstPlusTrimmed(trim=trim, share=share))


@dataclass(frozen=True, kw_only=True)
class _FirstPlusTrimmed(TensorRule):
    """The first row, plus a share of the trimmed mean of the others, which it may overwrite."""

    trim: int
    share: float

    def of_tensor(self, rows: Tensor) -> Tensor:
        from learners.reducers import sorting

        return rows[0].add(
            sorting.trimmed_mean(rows[1:], self.trim, overwrite=True), alpha=self.share
        )


@dataclass(frozen=True, eq=False)
class _Linear(TensorRule):
    """Multiplies the gradients by factors, which it copies to their device once."""

    _copies: dict[object, Tensor] = field(default_factory=dict, init=False, repr=False)

    def _product(self, factors: Array, rows: Tensor) -> Tensor:
        from learners.reducers import tensors

        if rows.device not in self._copies:
            self._copies[rows.device] = tensors.from_array(factors).to(rows.device, copy=True)
        return self._copies[rows.device] @ rows


@dataclass(frozen=True, eq=False)
class WeightedSum(_Linear):
    """Adds the gradients with these weights (k,)."""

    shares: Array = field(repr=False)

    def of_tensor(self, rows: Tensor) -> Tensor:
        return self._product(np.broadcast_to(self.shares, len(rows)), rows)


@dataclass(frozen=True, eq=False)
class Combined(_Linear):
    """Applies a rule to `matrix @ gradients`."""

    matrix: Array = field(repr=False)
    rule: Rule

    @property
    def takes_blocks(self) -> bool:
        return takes_blocks(self.rule)

    def of_tensor(self, rows: Tensor) -> Tensor:
        return apply_rule(self.rule, self._product(self.matrix, rows))
