"""Released functions of validation that no run needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from workflow.training.validation.scoring import Terms, WindowLosses


def mean_losses(told: Mapping[str, Any]) -> Terms:
    """Average each loss term in the result of a learner's `evaluate_windows` over all samples."""
    return WindowLosses(terms=told["losses"], samples=told["rows"], busy_s=0.0).mean()
