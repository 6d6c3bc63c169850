"""What a stalled run waits for, as its status says it."""

from __future__ import annotations

import time

STALLED_S = 10.0  # a shorter wait is not reported


def with_start(wait: str, waited_s: float) -> str:
    """Add to the description of a wait when it began."""
    began = time.strftime("%H:%M:%S", time.localtime(time.time() - waited_s))
    return f"{wait} (for {waited_s:.0f} s, since {began})"
