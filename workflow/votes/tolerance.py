"""Votes among unlike machines: honest gradients are close to each other, and not equal.

Only for parts that too few equal machines computed. It costs a lie that is small beside the
gradient: whoever stays within the tolerance is not told from the honest.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from workflow.types import Array


@dataclass(frozen=True, kw_only=True)
class ApproximateMajority:
    """The gradient that is in the middle of those that agree, by its place."""

    chosen: int
    agreed: tuple[int, ...]  # places, its own among them
    farthest: float  # distance of one of these from it


def nearest_majority(
    distances: Array, *, tolerance: float, needed: int
) -> ApproximateMajority | None:
    """The one with most others within the tolerance, if with it they are as many as needed.

    `distances` (k, k) are shares of the gradients' length.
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
