"""Decide how long the ranks of a block wait for each other."""

from __future__ import annotations

import math

from workflow.training.voting import LEAST_S

REDUCER_S = 1.0  # the least time that learners wait for reducers
MAX_DOUBLINGS = 8


class BlockTimeouts:
    """Ranks wait less for work that others can do, and longer if all have timed out before.

    Args:
        configured_s: `reducer.timeout_s`.

    Attributes:
        in_row: Blocks since the last step in which ranks timed out, although none was late.
    """

    def __init__(self, configured_s: float) -> None:
        self._configured_s = configured_s
        self.in_row = 0

    def choose(
        self, step_s: float, *, validation_s: float | None, idle_voters: bool, reducers: bool
    ) -> tuple[float, bool]:
        """Return the timeout in seconds, and whether it is short because of the reducers.

        Args:
            step_s: The duration of a step; inf if unknown.
            validation_s: That of pending validations, which delay a learner; None if unknown.
            idle_voters: Whether the learners vote, and none has a pending call.
            reducers: Whether the run has reducers.
        """
        timeout_s = self._configured_s
        early = False
        if idle_voters:
            timeout_s = min(timeout_s, max(LEAST_S, 10 * step_s))
        elif reducers and validation_s is not None and not self.in_row:
            for_reducers_s = max(REDUCER_S, 4 * step_s)
            early = for_reducers_s < timeout_s
            timeout_s = min(timeout_s, for_reducers_s)
        timeout_s *= 2 ** min(self.in_row, MAX_DOUBLINGS)
        if math.isfinite(step_s):
            timeout_s = max(timeout_s, 2 * step_s)
        return timeout_s + 2 * (validation_s or 0.0), early
