"""Limit how often a scheduler is queried, as it serves many users."""

from __future__ import annotations

import math

FIRST_S = 2.0
EVERY_S = 30.0


class QueryPace:
    """Allows queries 0, 2, 6, 14 and 30 s after the first, and then one in every 30 s."""

    def __init__(self) -> None:
        self._first_at = math.inf
        self._due_at = -math.inf

    def take_turn(self, now: float) -> bool:
        """Return whether a query is due by the monotonic clock, and count it if so."""
        if now < self._due_at:
            return False
        self._first_at = min(self._first_at, now)
        self._due_at = now + min(EVERY_S, FIRST_S + now - self._first_at)
        return True
