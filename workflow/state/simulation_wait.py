"""The wording of the summary's `simulation_wait`, which the journal has as an event."""

from __future__ import annotations

import math
from collections.abc import Mapping

from workflow.state.journal import number

EVENT = "run/simulation_wait"
VERSION = 1
NEGLIGIBLE = 0.01  # of the time
NOTICEABLE = 0.05  # of the time; a shorter wait gets no remedy
REMEDIES = {  # by cause
    "training": "to train less instead, set replay.stall_budget=0.05",
    "budget": "to train even less, lower replay.stall_budget or the minimum of batches_per_sample",
    "readers": "the readers are slow: raise transforms.count, or set transforms.boxes_per_actor",
    "inline": "an inline run cannot read while it trains, so run it without --inline",
}
WITHOUT_FIGURE = {  # by cause
    "files": "not held up, as it writes files",
    "turns": "takes turns with the training, as the run is inline",
}


def describe_wait(wait: object) -> str:
    """Say whether the simulation was held up, and what helps; return "" for malformed facts."""
    if not isinstance(wait, Mapping):
        return ""
    cause = str(wait.get("cause"))
    fraction = number(wait.get("fraction"))
    if fraction is None or not math.isfinite(fraction):
        return WITHOUT_FIGURE.get(cause, "")
    if fraction < NEGLIGIBLE:
        return "not held up"
    bound = "" if wait.get("measured") else "up to "
    text = f"held up for {bound}{100 * fraction:.0f} % of the time"
    return f"{text}; {REMEDIES[cause]}" if fraction > NOTICEABLE and cause in REMEDIES else text
