"""The summary.json of a run."""

from __future__ import annotations

from typing import Any

LIMITS = ("limits.max_steps", "validation.patience")  # of the releases that stored no signal


def current_summary(stored: dict[str, Any]) -> dict[str, Any]:
    """Add what ended a run, which earlier releases had only at the start of their reason."""
    kind = stored.get("kind", str(stored.get("reason") or "").partition(":")[0])
    was_signalled = stored.get("status") == "stopped" and kind not in LIMITS
    return {"kind": kind, "signal": "a signal" if was_signalled else None, **stored}
