"""Tell the steps in which a robust rule could not do what the config asks of it."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

FEWEST_FOR_MAJORITY = 3  # gradients, of which one may be Byzantine
FAR_LARGER = 5.0  # times the median norm of the gradients


@dataclass(frozen=True, kw_only=True)
class Protection:
    """What a protected step needs.

    Attributes:
        needed: The fewest gradients with which the rule keeps its tolerance.
    """

    needed: int

    def gap(self, update: Mapping[str, Any]) -> str:
        """Return why the step of a `reduce/update` event was unprotected, or ""."""
        used = len(update["used"])
        if not used:  # it changed nothing
            return ""
        if used < self.needed:
            return (
                f"only {used} gradients were usable, and it needs {self.needed}. Add learners, "
                "and check the data for NaN"
            )
        # Within its tolerance, a rule keeps the update about as small as most gradients are.
        norms = update.get("norms")
        if norms and update.get("norm", 0.0) > FAR_LARGER * statistics.median(norms.values()) > 0:
            return (
                "more gradients than it tolerates were far larger than the others. Raise "
                "reducer.max_byzantine, and check the data for outliers"
            )
        return ""
