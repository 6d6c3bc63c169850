"""Bounds on the distance between a rule's update and the honest mean, for the journal.

A rule is (f, kappa)-robust (Allouah et al. 2023, arXiv 2302.01772) if, for any f Byzantine inputs,

    |update - honest mean|² <= kappa x mean of |honest gradient - honest mean|²

kappa depends on the rule, the number of gradients and f. The mean on the right is called the
spread. The kappa of MultiKrum, MeanAroundMedian and MinimumDiameter was derived for this project;
tests search for violations.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Any

import numpy as np

from learners.reducers.mixing import kappa_of
from learners.reducers.nearest import rank_by_score
from learners.reducers.rules import Mean
from workflow.averaging.traits import tolerated_faults
from workflow.data.protocols import Rule
from workflow.data.types import Array

_cached_kappa: Any = lru_cache(kappa_of)


def guarantee(rule: Rule, squared: Array) -> dict[str, Any]:
    """Compute a step's robustness bounds from the squared gradient distances (k, k).

    Returns:
        The `guarantee` field of the step's journal event:
            rule: The rule, as text.
            offers: The number of gradients, k.
            liars: The rule's tolerance f, or the largest minority if it declares none.
            kappa: None if no finite kappa is known; both bounds are then None too.
            spread: The spread of the closest k - f gradients.
            likely: A bound on the distance to the honest mean, if those gradients are honest.
            bound: A bound that holds whichever gradients are Byzantine.
    """
    k = len(squared)
    max_byzantine = tolerated_faults(rule)
    if max_byzantine is None:
        max_byzantine = (k - 1) // 2
    known = _cached_kappa if type(rule) is Mean else kappa_of
    kappa = known(rule, k, max_byzantine) if k > 2 * max_byzantine else math.inf
    keep = max(1, k - max_byzantine)
    among = squared
    if keep < k:
        closest = np.argsort(squared[rank_by_score(squared, max_byzantine)[0]], kind="stable")[
            :keep
        ]
        among = squared[np.ix_(closest, closest)]
    spread = float(among.sum() / (2 * keep**2))
    known = math.isfinite(kappa)
    return {
        "rule": str(rule),
        "offers": k,
        "liars": max_byzantine,
        "kappa": kappa if known else None,
        "spread": spread,
        "likely": math.sqrt(kappa * spread) if known else None,
        "bound": math.sqrt(kappa * max_spread(squared, keep)) if known else None,
    }


def max_spread(squared: Array, keep: int) -> float:
    """Bound the spread of any `keep` gradients, using each one's largest distances."""
    apart = np.sort(np.sort(squared, axis=1)[:, len(squared) - keep + 1 :].sum(axis=1))
    return float(apart[-keep:].sum() / (2 * keep**2))
