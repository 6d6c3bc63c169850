"""Decide whether a run has diverged, and describe it for the console, the summary and the page."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

FACTOR = 100.0


def has_diverged(first: float, last: float) -> bool:
    """Return whether a loss is non-finite, or over FACTOR times that of the initial weights.

    A negative initial loss, such as a log-likelihood, must have risen by as much as a positive one.
    """
    return not math.isfinite(last) or last - first > (FACTOR - 1) * abs(first)


def describe_divergence(summary: Mapping[str, Any] | None) -> str:
    """Return the message of a summary's `divergence`, or "" if the run has not diverged."""
    found = (summary or {}).get("divergence")
    return str(found.get("message", "")) if isinstance(found, dict) else ""
