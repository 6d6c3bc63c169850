"""Pauses for a loop that has to poll, because ADIOS2 and file systems have no callbacks."""

from __future__ import annotations

import math
import time

LONGEST_S = 0.1
SEARCH_S = 10.0  # the longest pause between searches of a tree of folders
SHARE = 0.1  # of the time waited so far
BRIEF_S = 2e-3  # a poll takes much of a shorter pause


class Backoff:
    """Lengthens the pauses during a wait, so that they prolong it by at most a tenth.

    Pauses below `BRIEF_S` double instead.

    Args:
        shortest_s: The first pause.
        longest_s: The limit of the pauses.
    """

    def __init__(self, shortest_s: float, longest_s: float = LONGEST_S) -> None:
        self._shortest_s = shortest_s
        self._longest_s = longest_s
        self._due_at = -math.inf
        self._waited_s = 0.0

    def next_s(self) -> float:
        """Return the pause after a poll that found nothing."""
        grown_s = max(min(self._waited_s, BRIEF_S), SHARE * self._waited_s)
        pause_s = max(self._shortest_s, min(grown_s, self._longest_s))
        self._waited_s += pause_s
        return pause_s

    def is_due(self) -> bool:
        """For a loop that cannot sleep: return whether the pause is over, and begin the next."""
        now = time.monotonic()
        if now < self._due_at:
            return False
        self._due_at = now + self.next_s()
        return True

    def reset(self) -> None:
        """Note that the wait is over."""
        self._waited_s = 0.0
