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
    check_byzantine_count,
    check_gradient_count,
    mean_of_rows,
    weighted_sum,
)
from workflow.errors import ConfigError
from workflow.plugins import MAX_REPEATS, at_most
from workflow.protocols import Rule
from workflow.types import Array

MARKS = 4096  # approximate number of gradient values hashed to choose a bucket


@dataclass(frozen=True, kw_only=True)
class NearestNeighbourMixing:
    """Replace each gradient with the mean of its k - liars nearest, including itself.

    This gives rules optimal robustness on heterogeneous data (Allouah et al. 2023, arXiv
    2302.01772).

    Attributes:
        rule: Rule applied to the mixed gradients.
        liars: Byzantine workers tolerated. Requires k > 2 x liars gradients.
    """

    rule: Rule
    liars: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.liars, self)

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=2 * self.liars, rule=self)
        from learners.reducers import kernels  # numba; see pairwise.py

        given = np.ascontiguousarray(offers, dtype=np.float32)
        order = np.argsort(squared_distances(given), axis=1, kind="stable")
        nearest = np.ascontiguousarray(order[:, : len(offers) - self.liars])
        if getattr(self.rule, "of_sums", False):  # a mean of means is one weighted sum
            counts = np.bincount(nearest.ravel(), minlength=len(offers))
            return weighted_sum(given, counts, over=nearest.size)

        def put(begin: int, end: int, block: Array) -> None:
            kernels.put_means(given, begin, end, nearest, block)

        return aggregate_transformed((len(offers), offers.shape[1]), put, self.rule)

    def kappa(self, offers: int, liars: int) -> float:
        if liars > self.liars:
            return math.inf
        inner = kappa_of(self.rule, offers, self.liars)
        return 8 * self.liars / (offers - self.liars) * (inner + 1) if self.liars else inner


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

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=0, rule=self)
        some = offers[:, :: max(1, offers.shape[1] // MARKS)]
        order = np.argsort([zlib.crc32(row.tobytes()) for row in some], kind="stable")
        buckets = [order[i : i + self.size] for i in range(0, len(order), self.size)]

        def put(begin: int, end: int, block: Array) -> None:
            for row, bucket in zip(block, buckets, strict=True):
                row[:] = mean_of_rows(offers[bucket, begin:end])

        return aggregate_transformed((len(buckets), offers.shape[1]), put, self.rule)


@dataclass(frozen=True, kw_only=True)
class AdaptiveClipping:
    """Clip the largest gradients (Allouah et al. 2024, arXiv 2405.14432, "ARC").

    The floor(2 x liars x (k - liars) / k) largest are clipped to the norm of the next one.

    Attributes:
        rule: Rule applied to the clipped gradients.
        liars: Byzantine workers tolerated. Requires k > 2 x liars gradients.
    """

    rule: Rule
    liars: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.liars, self)

    def __call__(self, offers: Array) -> Array:
        check_gradient_count(offers, more_than=2 * self.liars, rule=self)
        k = len(offers)
        length = np.array([euclidean_norm(offer) for offer in offers])
        if not np.isfinite(length).all():
            check_finite(offers)
        longest = np.sort(length)[k - 1 - 2 * self.liars * (k - self.liars) // k]
        long = np.flatnonzero(length > longest)
        scale = (longest / length[long]).astype(np.float32)[:, None]

        def put(begin: int, end: int, block: Array) -> None:
            block[:] = offers[:, begin:end]
            block[long] *= scale

        return aggregate_transformed((k, offers.shape[1]), put, self.rule)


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


def euclidean_norm(offer: Array) -> float:
    """Return the Euclidean norm, computed in float32 blocks or in float64 on overflow."""
    parts = (offer[i : i + BLOCK] for i in range(0, len(offer), BLOCK))
    with np.errstate(over="ignore", invalid="ignore"):
        squared = sum(float(part @ part) for part in parts)
    return math.sqrt(squared) if math.isfinite(squared) else float(lengths(gram_matrix([offer]))[0])


def reduce_tolerance(rule: Any, found: int) -> Any:
    """Return the rule with its tolerance lowered by `found` already rejected gradients."""
    if not found or not is_dataclass(rule):
        return rule
    assert not isinstance(rule, type)
    told = {name: getattr(rule, name) for name in ("liars", "trim") if hasattr(rule, name)}
    fewer: dict[str, Any] = {name: max(0, liars - found) for name, liars in told.items()}
    if hasattr(rule, "rule"):
        fewer["rule"] = reduce_tolerance(rule.rule, found)
    return replace(rule, **fewer)


def kappa_of(rule: Rule, offers: int, liars: int) -> float:
    """Return the rule's kappa (learners/reducers/bounds.py), or inf if it declares none."""
    stated = getattr(rule, "kappa", None)
    return math.inf if stated is None else float(stated(offers, liars))
