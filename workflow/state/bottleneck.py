"""The stages that can limit a run, and the wording of the summary's `bottleneck`."""

from __future__ import annotations

import math
from collections.abc import Mapping

from workflow.state.journal import number

EVENT = "run/bottleneck"
STAGES = ("simulation", "transfer", "transforms", "batches", "learners")


def describe_bottleneck(stage: object, shares: object) -> str:
    """Name the stage and list the shares of time; return "" if they are malformed."""
    if stage not in STAGES or not isinstance(shares, Mapping):
        return ""
    known = {name: number(shares.get(name)) or 0.0 for name in STAGES}
    parts = (f"{name} {100 * s:.0f} %" for name, s in known.items() if math.isfinite(s))
    return f"{stage}. Shares of time: {', '.join(parts)}"
