"""Approximate voting for mixed hardware, where honest gradients are close but not equal.

It is used only for micro-batches computed by too few identical machines. An attack that stays
within the tolerance is not detected.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from workflow.data.types import Array


@dataclass(frozen=True, kw_only=True)
class ApproximateMajority:
    """A set of gradients that agree, and the index of the most central one."""

    chosen: int
    agreed: tuple[int, ...]  # indices, including `chosen`
    farthest: float  # their maximum distance from `chosen`


def nearest_majority(
    distances: Array, *, tolerance: float, needed: int
) -> ApproximateMajority | None:
    """Find the gradient with the most neighbours, or return None if it has too few.

    Args:
        distances: The (k, k) pairwise distances, relative to the gradients' norms.
        tolerance: Maximum distance of a neighbour.
        needed: Minimum number of agreeing gradients, including the chosen one.
    """

    def key(place: int) -> tuple[int, float, int]:
        near = distances[place] <= tolerance
        return int(near.sum()), -float(distances[place][near].sum()), -place

    chosen = max(range(len(distances)), key=key)
    agreed: Sequence[int] = (distances[chosen] <= tolerance).nonzero()[0].tolist()
    if len(agreed) < needed:
        return None
    return ApproximateMajority(
        chosen=chosen, agreed=tuple(agreed), farthest=float(distances[chosen][agreed].max())
    )
