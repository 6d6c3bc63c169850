"""The entry "cost" of a summary."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def current_cost(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Version 1 did not record whether the machine was busy."""
    if stored["version"] != 1:
        return stored
    times = {key: stored[key] and {**stored[key], "busy": None} for key in ("model", "simulation")}
    return {**stored, **times, "version": 2, "computed_at_once": False}
