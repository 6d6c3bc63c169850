"""The built-in design plug-in: more members where the loss is high, evenly spaced there."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.ingest.ensemble.space import ParameterSpace
from workflow.ingest.ensemble.steering import MemberLoss

CANDIDATES = 512
EXPLORED = 4  # members per parameter whose losses must be known before any is steered
NEIGHBOURS = 3  # members from which a candidate's loss is interpolated


@dataclass(frozen=True)
class Adaptive:
    """Starts each member where its expected loss, times the empty volume around it, is largest.

    Attributes:
        power: The density of members tends to the loss to this power. With 0, it is uniform.
    """

    power: float = 1.5

    def propose(
        self, members: Sequence[MemberLoss], space: ParameterSpace, rng: np.random.Generator
    ) -> dict[str, Any] | None:
        """Return the next member's parameters, or None for the next Sobol point."""
        from scipy.spatial import KDTree  # slow to import

        known = [member for member in members if member.loss is not None]
        if len(known) < EXPLORED * len(space):
            return None
        losses = np.array([member.loss for member in known])
        if losses.min() <= 0:  # such as a log-likelihood, whose ratios have no meaning
            losses = np.exp((losses - losses.max()) / (losses.std() or 1.0))
        candidates = rng.random((CANDIDATES, len(space)))
        distances, nearest = KDTree([m.point for m in known]).query(candidates, NEIGHBOURS)
        expected = np.average(losses[nearest], axis=1, weights=distances**-2.0)
        gaps, _ = KDTree([member.point for member in members]).query(candidates)
        scores = self.power * np.log(expected) + len(space) * np.log(gaps)
        return space.parameters(candidates[scores.argmax()])
