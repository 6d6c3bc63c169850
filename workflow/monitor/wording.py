"""The words that the console and the page share. See the glossary in docs/."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from workflow.scoring.field_scores import FIELD_SCORES
from workflow.state.journal import as_int
from workflow.state.ledger_entries import OVER_LIMIT

OUTCOMES = {  # of a frame, by its key in the ledger; `outcome_counts` adds the intended drops
    "trained": "trained on",
    "held_out": "held out",
    "inputs": "only inputs",
    "untrained": "never drawn",
    "dropped": "dropped",
    "unread": "not yet read",
    "skipped": "skipped on purpose",
    "lost": "lost",
    "before_join": "sent before the run joined",
}


def frame_noun(boxes: int) -> str:
    """Return what to call a frame if outputs have this many boxes."""
    return "frame" if boxes > 1 else "output"


def intended_outcome(reason: object) -> str:
    """Return the key in `OUTCOMES` of a frame that was dropped without any fault, or else ""."""
    if not isinstance(reason, str):
        return ""
    from workflow.data.windows.tracks import FILLING, HELD_OUT  # `billow status` rarely needs it

    if reason.endswith((FILLING, HELD_OUT)):
        return "inputs"
    return "skipped" if reason.endswith(OVER_LIMIT) else ""


def outcome_counts(ledger: Mapping[str, Any]) -> dict[str, int]:
    """Return the frames of a summary's ledger for each of the `OUTCOMES`, tolerating damage."""
    counts = {name: as_int(ledger.get(name)) or 0 for name in OUTCOMES}
    if isinstance(reasons := ledger.get("reasons"), dict):
        for why, count in reasons.items():
            if outcome := intended_outcome(why):
                counts[outcome] += as_int(count) or 0
        counts["dropped"] -= counts["inputs"] + counts["skipped"]
    return counts


def explain_metric(metric: str) -> str:
    """Define a metric on which models are compared with baselines; "" if it is unknown."""
    kind, _, subject = metric.partition(" of ")
    subject = subject.partition(" (")[0]  # without the weights of the cells
    if column := re.fullmatch(r"(.+)\[(\d+)\]", subject):
        subject = f"column {column[2]} of '{column[1]}'"
    definitions = {
        "W1": f"the Wasserstein distance between model and truth in {subject}",
        "CRPS": f"the mean error of the model's draws of {subject}, less half their own spread",
        **{score.name: score.definition for score in FIELD_SCORES},
    }
    return f"{kind} is {definitions[kind]}." if kind in definitions else ""


def describe_hardware(scheme: str, devices: Sequence[str]) -> str:
    """Return one line about a group."""
    return f"{describe_devices(devices)}; scheme {scheme}"


def describe_devices(devices: Sequence[str]) -> str:
    """List a group's devices. Many GPUs are counted by model."""
    if len(devices) > 4:
        devices = [device.partition(" (")[2][:-1] or device for device in devices]
    names = [f"{n} x {name}" if n > 1 else name for name, n in Counter(devices).items()]
    return ", ".join(names)
