"""The words that the console, the page and the report share. See the glossary in docs/."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from workflow.scoring.field_scores import FIELD_SCORES
from workflow.state.journal import as_int
from workflow.windows.tracks import FILLING, HELD_OUT

OUTCOMES = {  # of a frame, by its key in the ledger; `outcome_counts` adds "inputs"
    "trained": "trained on",
    "held_out": "held out",
    "inputs": "only inputs",
    "untrained": "never drawn",
    "dropped": "dropped",
    "unread": "not yet read",
    "before_join": "sent before the run joined",
    "lost": "lost",
}


def counted(count: int, noun: str) -> str:
    """Return "1 step" or "2 steps"."""
    return f"{count} {noun}{'s' * (count != 1)}"


def frame_noun(boxes: int) -> str:
    """Return what to call a frame if outputs have this many boxes."""
    return "frame" if boxes > 1 else "output"


def is_only_input(reason: object) -> bool:
    """Return whether a frame was dropped only because no time window ends at it."""
    return isinstance(reason, str) and reason.endswith((FILLING, HELD_OUT))


def outcome_counts(ledger: Mapping[str, Any]) -> dict[str, int]:
    """Return the frames of a summary's ledger for each of the `OUTCOMES`, tolerating damage."""
    counts = {name: as_int(ledger.get(name)) or 0 for name in OUTCOMES}
    if isinstance(reasons := ledger.get("reasons"), dict):
        counts["inputs"] = sum(as_int(n) or 0 for why, n in reasons.items() if is_only_input(why))
        counts["dropped"] -= counts["inputs"]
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
