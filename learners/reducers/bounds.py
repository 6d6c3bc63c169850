"""What a rule promises, as numbers for the log: how far its update can be from the honest mean.

A rule is (f, kappa)-robust if, whichever f of its offers are lies,

    |update - mean of the honest|² <= kappa x mean of |honest offer - mean of the honest|²

(Allouah et al. 2023, arXiv 2302.01772.) kappa is a number of the rule, of how many offers there are
and how many lie; the mean on the right is their spread. For MultiKrum, MeanAroundMedian and
MinimumDiameter it was derived here; tests search for a violation.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from learners.reducers.mixing import kappa_of
from learners.reducers.nearest import rank_by_score
from workflow.protocols import Rule
from workflow.types import Array


def guarantee(rule: Rule, squared: Array) -> dict[str, Any]:
    """rule, offers, liars, kappa, spread, likely, bound of a step, from (k, k) squared distances.

    `liars` is what the rule was told to expect; of one that is told nothing, any minority. `spread`
    is that of the offers that lie closest together. Distances to the mean of the honest: `likely`
    holds if no lie hides among those, `bound` whoever lies. None: there is none, or none is known.
    """
    k = len(squared)
    liars = getattr(rule, "liars", getattr(rule, "trim", (k - 1) // 2))
    kappa = kappa_of(rule, k, liars) if k > 2 * liars else math.inf
    keep = max(1, k - liars)
    closest = np.argsort(squared[rank_by_score(squared, liars)[0]], kind="stable")[:keep]
    spread = float(squared[np.ix_(closest, closest)].sum() / (2 * keep**2))
    known = math.isfinite(kappa)
    return {
        "rule": str(rule),
        "offers": k,
        "liars": liars,
        "kappa": kappa if known else None,
        "spread": spread,
        "likely": math.sqrt(kappa * spread) if known else None,
        "bound": math.sqrt(kappa * max_spread(squared, keep)) if known else None,
    }


def max_spread(squared: Array, keep: int) -> float:
    """No `keep` of the offers have a larger spread, as if each were farthest from all others."""
    apart = np.sort(np.sort(squared, axis=1)[:, len(squared) - keep + 1 :].sum(axis=1))
    return float(apart[-keep:].sum() / (2 * keep**2))
