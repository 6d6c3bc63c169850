"""Pre-aggregation steps, which transform the gradients and pass them to a wrapped rule.

{use: "learners.reducers:Bucketing", size: 2, rule: {use: "learners.reducers:median"}}
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable
from dataclasses import dataclass, is_dataclass, replace
from typing import Any

import numpy as np

from learners.reducers.angles import gram_matrix, lengths
from learners.reducers.pairwise import check_finite, squared_distances
from learners.reducers.rules import (
    BLOCK,
    Tolerant,
    check_gradient_count,
    mean_of_rows,
    weighted_sum,
)
from workflow.averaging.traits import declared_tolerances
from workflow.errors import ConfigError
from workflow.plugins import MAX_REPEATS, at_most
from workflow.protocols import Rule
from workflow.types import Array

MARKS = 4096  # approximate number of gradient values hashed to choose a bucket


@dataclass(frozen=True, kw_only=True)
class NearestNeighbourMixing(Tolerant):
    """Replace each gradient with the mean of its k - f nearest, including itself.

    This gives rules optimal robustness on heterogeneous data (Allouah et al. 2023, arXiv
    2302.01772).

    Attributes:
        rule: Rule applied to the mixed gradients.
        max_byzantine: Byzantine workers tolerated, f. Requires k > 2f gradients.
    """

    rule: Rule
    max_byzantine: int

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=2 * self.max_byzantine, rule=self)
        from learners.reducers import kernels  # numba; see pairwise.py

        given = np.ascontiguousarray(gradients, dtype=np.float32)
        order = np.argsort(squared_distances(given), axis=1, kind="stable")
        nearest = np.ascontiguousarray(order[:, : len(gradients) - self.max_byzantine])
        if getattr(self.rule, "of_sums", False):  # a mean of means is one weighted sum
            counts = np.bincount(nearest.ravel(), minlength=len(gradients))
            return weighted_sum(given, counts, over=nearest.size)

        def put(begin: int, end: int, block: Array) -> None:
            kernels.put_means(given, begin, end, nearest, block)

        return aggregate_transformed((len(gradients), gradients.shape[1]), put, self.rule)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        if max_byzantine > self.max_byzantine:
            return math.inf
        inner = kappa_of(self.rule, gradients, self.max_byzantine)
        return (
            8 * self.max_byzantine / (gradients - self.max_byzantine) * (inner + 1)
            if self.max_byzantine
            else inner
        )


@dataclass(frozen=True, kw_only=True)
class Bucketing:
    """Average the gradients in buckets (Karimireddy et al. 2022, arXiv 2006.09365).

    Buckets are chosen by hashing the gradients, so they are pseudo-random in each step and
    independent of arrival order. When combining pre-aggregation steps, make this the outermost.

    Attributes:
        rule: Rule applied to the bucket means. It must tolerate the same number of Byzantine inputs
            among fewer inputs.
        size: Gradients per bucket.
    """

    rule: Rule
    size: int = 2

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "size")
        if self.size < 1:
            raise ConfigError(f"Bucketing.size must be at least 1, got {self.size}.")

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=0, rule=self)
        some = gradients[:, :: max(1, gradients.shape[1] // MARKS)]
        order = np.argsort([zlib.crc32(row.tobytes()) for row in some], kind="stable")
        buckets = [order[i : i + self.size] for i in range(0, len(order), self.size)]

        def put(begin: int, end: int, block: Array) -> None:
            for row, bucket in zip(block, buckets, strict=True):
                row[:] = mean_of_rows(gradients[bucket, begin:end])

        return aggregate_transformed((len(buckets), gradients.shape[1]), put, self.rule)


@dataclass(frozen=True, kw_only=True)
class AdaptiveClipping(Tolerant):
    """Clip the largest gradients (Allouah et al. 2024, arXiv 2405.14432, "ARC").

    The floor(2f (k - f) / k) largest are clipped to the norm of the next one.

    Attributes:
        rule: Rule applied to the clipped gradients.
        max_byzantine: Byzantine workers tolerated, f. Requires k > 2f gradients.
    """

    rule: Rule
    max_byzantine: int

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=2 * self.max_byzantine, rule=self)
        k = len(gradients)
        length = np.array([euclidean_norm(gradient) for gradient in gradients])
        if not np.isfinite(length).all():
            check_finite(gradients)
        longest = np.sort(length)[k - 1 - 2 * self.max_byzantine * (k - self.max_byzantine) // k]
        long = np.flatnonzero(length > longest)
        scale = (longest / length[long]).astype(np.float32)[:, None]

        def put(begin: int, end: int, block: Array) -> None:
            block[:] = gradients[:, begin:end]
            block[long] *= scale

        return aggregate_transformed((k, gradients.shape[1]), put, self.rule)


def aggregate_transformed(
    shape: tuple[int, int], put: Callable[[int, int, Array], None], rule: Rule
) -> Array:
    """Apply a rule to gradients (k, d) whose columns `put(begin, end, block)` writes.

    A coordinate-wise rule runs block by block, so the full array is never materialised.
    """
    rows, size = shape
    width = min(BLOCK, size) if getattr(rule, "by_column", False) else size
    block = np.empty((rows, width), dtype=np.float32)
    updates = []
    for begin in range(0, size, width):
        if size - begin < width:
            block = np.empty((rows, size - begin), dtype=np.float32)
        put(begin, begin + block.shape[1], block)
        updates.append(rule(block))
    return np.concatenate(updates)


def euclidean_norm(gradient: Array) -> float:
    """Return the Euclidean norm, computed in float32 blocks or in float64 on overflow."""
    parts = (gradient[i : i + BLOCK] for i in range(0, len(gradient), BLOCK))
    with np.errstate(over="ignore", invalid="ignore"):
        squared = sum(float(part @ part) for part in parts)
    return (
        math.sqrt(squared) if math.isfinite(squared) else float(lengths(gram_matrix([gradient]))[0])
    )


def reduce_tolerance(rule: Any, found: int) -> Any:
    """Return the rule with its tolerance lowered by `found` already rejected gradients."""
    if not found or not is_dataclass(rule):
        return rule
    assert not isinstance(rule, type)
    tolerances = declared_tolerances(rule)
    fewer: dict[str, Any] = {name: max(0, count - found) for name, count in tolerances.items()}
    if hasattr(rule, "rule"):
        fewer["rule"] = reduce_tolerance(rule.rule, found)
    return replace(rule, **fewer)


def kappa_of(rule: Rule, gradients: int, max_byzantine: int) -> float:
    """Return the rule's kappa (learners/reducers/bounds.py), or inf if it declares none."""
    stated = getattr(rule, "kappa", None)
    return math.inf if stated is None else float(stated(gradients, max_byzantine))
