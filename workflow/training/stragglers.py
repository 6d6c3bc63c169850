"""Decide how long to wait for work that others could do instead."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

FIRST_S = 20.0  # straggler timeout for the first step
LEAST_S = 0.5  # minimum timeout for later steps
SPREADS = 10  # median absolute deviations allowed above the median duration
REMEMBERED = 50  # steps


def straggler_timeout(took_s: Sequence[float]) -> float:
    """Return the straggler timeout in seconds.

    It is max(0.5, 1.5 * median, median + 10 * MAD) of recent durations, or 20 if there are none
    yet. The factor 1.5 is needed because the first few durations say little about the spread.
    """
    if not took_s:
        return FIRST_S
    usual = statistics.median(took_s)
    spread = statistics.median(abs(seconds - usual) for seconds in took_s)
    return max(LEAST_S, 1.5 * usual, usual + SPREADS * spread)
