"""Steps before a rule: each wraps one, and hands it other offers than came.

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

MARKS = 4096  # values of an offer that decide about its bucket


@dataclass(frozen=True, kw_only=True)
class NearestNeighbourMixing:
    """Each offer becomes the mean of its k - liars nearest, itself included; then the rule.

    (Allouah et al. 2023, arXiv 2302.01772.) Makes rules as good as can be on data that differ from
    learner to learner. Needs more than 2 x liars offers.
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
        if getattr(self.rule, "of_sums", False):  # a mean of means: each offer counts so often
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
    """Means of `size` offers each; then the rule, which has to bear as many liars among fewer.

    (Karimireddy et al. 2022, arXiv 2006.09365.) Who shares a bucket follows from the offers'
    values, as good as drawn anew every step, and whatever the order in which they came. To use it
    with another step before a rule, wrap that one in this one.
    """

    rule: Rule
    size: int = 2

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "size")
        if self.size < 1:
            raise ConfigError(f"Bucketing: wanted a size of 1 or more, got {self.size}.")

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
    """The longest 2 x liars x (k - liars) / k offers, rounded down, are cut to the length of the
    next one; then the rule. (Allouah et al. 2024, arXiv 2405.14432, "ARC".)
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
    """What the rule makes of changed offers (k, d); `put(begin, end, block)` writes some columns.

    A rule that looks at each coordinate by itself gets a block at a time, so that the changed
    offers never lie in memory as a whole.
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
    """Euclidean length; squares are added in float32 by blocks, in float64 where that overflows."""
    parts = (offer[i : i + BLOCK] for i in range(0, len(offer), BLOCK))
    with np.errstate(over="ignore", invalid="ignore"):
        squared = sum(float(part @ part) for part in parts)
    return math.sqrt(squared) if math.isfinite(squared) else float(lengths(gram_matrix([offer]))[0])


def reduce_tolerance(rule: Any, found: int) -> Any:
    """The rule for offers from which so many of the liars that it reckons with were taken out."""
    if not found or not is_dataclass(rule):
        return rule
    assert not isinstance(rule, type)
    told = {name: getattr(rule, name) for name in ("liars", "trim") if hasattr(rule, name)}
    fewer: dict[str, Any] = {name: max(0, liars - found) for name, liars in told.items()}
    if hasattr(rule, "rule"):
        fewer["rule"] = reduce_tolerance(rule.rule, found)
    return replace(rule, **fewer)


def kappa_of(rule: Rule, offers: int, liars: int) -> float:
    """The rule's kappa (learners/reducers/bounds.py), infinite for a rule that states none."""
    stated = getattr(rule, "kappa", None)
    return math.inf if stated is None else float(stated(offers, liars))
