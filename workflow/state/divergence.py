"""Decide whether a run has diverged, and describe it for the console, the summary and the page."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

DIVERGED_FACTOR = 100.0
WORSENED_FACTOR = 2.0  # from which a checkpoint of a diverged run counts as on its way there
NEGLIGIBLE = 0.1  # on normalised data, predicting the mean has a loss of about 1


def has_risen(first: float, last: float, *, as_trained: float, factor: float) -> bool:
    """Return whether a loss is non-finite, or over `factor` times that of the initial weights.

    A negative initial loss, such as a log-likelihood, must have risen by as much as a positive one.

    The initial weights may be exact, and the validation samples far quieter than the training data.
    So a loss that is negligible, on their scale or `as_trained`, has not risen.
    """
    if not math.isfinite(last):
        return True
    return last - first > (factor - 1) * abs(first) and min(last, as_trained) > NEGLIGIBLE


def describe_divergence(summary: Mapping[str, Any] | None) -> str:
    """Return the message of a summary's `divergence`, or "" if the run has not diverged."""
    found = (summary or {}).get("divergence")
    return str(found.get("message", "")) if isinstance(found, dict) else ""
