"""The events of a run's journal."""

from __future__ import annotations

import re

LOSS = re.compile(r"(?:[Tt]he |Attempt \d+ of )?(\S+)(?: \d+)? (?:was lost|failed\b[^:]*): ")


def warning_kind(text: str) -> str:
    """Return the `kind` of a warning that was stored without one."""
    loss = LOSS.match(text)
    return f"lost {loss[1]}" if loss else ""
