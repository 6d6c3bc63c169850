"""The events of a run's journal."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

LOSS = re.compile(r"(?:[Tt]he |Attempt \d+ of )?(\S+)(?: \d+)? (?:was lost|failed\b[^:]*): ")


def warning_kind(text: str) -> str:
    """Return the `kind` of a warning that was stored without one."""
    loss = LOSS.match(text)
    return f"lost {loss[1]}" if loss else ""


def iterations_ahead(resume: Mapping[str, Any], known: Iterable[float]) -> list[float]:
    """Return the `ahead` of a resume. With checkpoint 1, it was all `known` later iterations."""
    if isinstance(ahead := resume.get("ahead"), list):
        return ahead
    return [resume["after"] + 1, *(step for step in known if step > resume["after"])]


def went_on_after(rewound: Mapping[str, Any]) -> bool:
    """Return whether a run did not repeat the steps that it had lost, as earlier releases did."""
    return not rewound.get("repeated")
