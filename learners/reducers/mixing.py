"""Pre-aggregation steps, which transform the gradients and pass them to a wrapped rule.

{use: "learners.reducers:Bucketing", size: 2, rule: {use: "learners.reducers:median"}}
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass, is_dataclass, replace
from typing import Any

import numpy as np

from learners.reducers.angles import gram_matrix, lengths
from learners.reducers.gram_rules import GramRule, after_combining
from learners.reducers.pairwise import distances_from_gram
from learners.reducers.rules import (
    BLOCK,
    Tolerant,
    check_gradient_count,
)
from workflow.averaging.traits import declared_tolerances
from workflow.data.plugins import MAX_REPEATS, at_most
from workflow.data.protocols import Rule
from workflow.data.types import Array
from workflow.errors import ConfigError

LEFT_OUT = -1.0  # in place of a distance


@dataclass(frozen=True, kw_only=True)
class NearestNeighbourMixing(Tolerant, GramRule):
    """Replace each gradient with the mean of its k - f nearest, including itself.

    This gives rules optimal robustness on heterogeneous data (Allouah et al. 2023, arXiv
    2302.01772).

    Attributes:
        rule: Rule applied to the mixed gradients.
        max_byzantine: Byzantine workers tolerated, f. Requires k > 2f gradients.
    """

    rule: Rule
    max_byzantine: int

    def for_gram(self, gram: Array) -> Rule:
        check_gradient_count(gram, more_than=2 * self.max_byzantine, rule=self)
        count = len(gram) - self.max_byzantine
        distances = distances_from_gram(gram)
        for _ in range(self.max_byzantine):  # of equally far ones, the last is left out
            farthest = len(gram) - 1 - distances[:, ::-1].argmax(axis=1)
            distances[np.arange(len(gram)), farthest] = LEFT_OUT
        return after_combining((distances != LEFT_OUT) / count, self.rule, gram)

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
class Bucketing(GramRule):
    """Average the gradients in buckets (Karimireddy et al. 2022, arXiv 2006.09365).

    Buckets are chosen by hashing the gradients' norms, so they are pseudo-random in each step and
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

    def for_gram(self, gram: Array) -> Rule:
        digits = np.frexp(gram.diagonal())[0].astype(np.float32)  # without the sum's rounding
        hashes = np.array([zlib.crc32(one.tobytes()) for one in digits])
        order = np.lexsort((gram.diagonal(), hashes))
        members = np.zeros((math.ceil(len(gram) / self.size), len(gram)))
        members[np.arange(len(gram)) // self.size, order] = 1
        return after_combining(members / members.sum(axis=1, keepdims=True), self.rule, gram)


@dataclass(frozen=True, kw_only=True)
class AdaptiveClipping(Tolerant, GramRule):
    """Clip the largest gradients (Allouah et al. 2024, arXiv 2405.14432, "ARC").

    The floor(2f (k - f) / k) largest are clipped to the norm of the next one.

    Attributes:
        rule: Rule applied to the clipped gradients.
        max_byzantine: Byzantine workers tolerated, f. Requires k > 2f gradients.
    """

    rule: Rule
    max_byzantine: int

    def for_gram(self, gram: Array) -> Rule:
        check_gradient_count(gram, more_than=2 * self.max_byzantine, rule=self)
        k = len(gram)
        length = lengths(gram)
        longest = np.sort(length)[k - 1 - 2 * self.max_byzantine * (k - self.max_byzantine) // k]
        scale = np.divide(longest, length, out=np.ones(k), where=length > longest)
        return after_combining(np.diag(scale), self.rule, gram)


def euclidean_norm(gradient: Array) -> float:
    """Return the Euclidean norm, computed in float32 blocks or in float64 on overflow."""
    parts = (gradient[i : i + BLOCK] for i in range(0, len(gradient), BLOCK))
    with np.errstate(over="ignore", invalid="ignore"):
        squared = sum(float(part @ part) for part in parts)
    return (
        math.sqrt(squared) if math.isfinite(squared) else float(lengths(gram_matrix([gradient]))[0])
    )


def reduce_tolerance(rule: Any, found: int) -> Any:
    """Return the rule with its tolerance lowered by `found`."""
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
