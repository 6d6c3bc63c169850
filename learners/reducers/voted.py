"""Choose the rule for gradients that a vote has left unverified, and compare rival ones."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations_with_replacement

import numpy as np

from learners.reducers.mixing import kappa_of
from learners.reducers.rules import TrimmedMean
from workflow.data.protocols import Rule
from workflow.data.types import Array, Gradient


def rule_tolerating(rule: Rule, *, gradients: int, max_byzantine: int) -> Rule | None:
    """Return `rule` if it tolerates so many faults, else a trimmed mean that does, else None."""
    if not max_byzantine or math.isfinite(kappa_of(rule, gradients, max_byzantine)):
        return rule
    return TrimmedMean(trim=max_byzantine) if gradients > 2 * max_byzantine else None


def distances(gradients: Sequence[Gradient]) -> Array:
    """Return the pairwise distances (k, k), relative to the larger norm of each pair.

    The distance is inf if either gradient is non-finite or their sizes differ.
    """
    values = [gradient.values.astype(np.float64) for gradient in gradients]
    lengths = [float(np.linalg.norm(v)) for v in values]
    far = np.full((len(values), len(values)), np.inf)
    for i, j in combinations_with_replacement(np.flatnonzero(np.isfinite(lengths)), 2):
        if values[i].shape == values[j].shape:
            longest = max(lengths[i], lengths[j])
            apart = np.linalg.norm(values[i] - values[j])
            far[i, j] = far[j, i] = apart / longest if longest else 0.0
    return far
