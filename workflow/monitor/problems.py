"""The faults and warnings with which the page and the HTML report begin."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

from workflow.monitor.overview import RunOverview
from workflow.monitor.run_stats import RunStats, as_int, sanitise
from workflow.state.divergence import describe_divergence
from workflow.state.liveness import RunStatus
from workflow.utils.credentials import hide_in_text

MAX_MEMBERS = 20  # failed ones that are listed


class Problem(NamedTuple):
    kind: Literal["fault", "warning"]
    text: str


def list_problems(
    overview: RunOverview, status: RunStatus, summary: Mapping[str, Any] | None
) -> list[Problem]:
    """Return what went wrong in a run so far, the most serious first."""
    faults = [
        Problem("fault", hide_in_text(text)) for text in _faults(overview, status, summary or {})
    ]
    warnings = overview.tally.warnings.lines()
    return faults + [Problem("warning", hide_in_text(text)) for text in warnings]


def _faults(overview: RunOverview, status: RunStatus, summary: Mapping[str, Any]) -> Iterator[str]:
    tally = overview.tally
    if status.state in ("failed", "lost"):
        outcome = "failed" if status.state == "failed" else "was lost"
        yield f"The run {outcome}: {sanitise(' '.join(status.why.split()), 2000)}"
    if divergence := describe_divergence(summary):
        yield f"Training {sanitise(divergence)}."
    if tally.digests.differ is not None:
        yield f"Weights: {tally.digests.words()}"
    yield from _failed_members(tally)
    if lost := max(tally.lost, as_int(summary.get("frames_lost")) or 0):
        yield f"Boxes of the simulation that were lost: {lost}."
    for learner, why in sorted(tally.suspects.items()):
        yield f"{learner} is suspected: {why}"
    for step, words in overview.faults:
        yield f"{words} at step {step:.0f}."


def _failed_members(tally: RunStats) -> Iterator[str]:
    failed = sorted(item for item in tally.ensemble.unfinished.items() if item[1][0] == "failed")
    for member, row in failed[:MAX_MEMBERS]:
        parameters = f" ({row[3]})" if row[3] else ""
        yield f"Ensemble member {member}{parameters} failed."
    if len(failed) > MAX_MEMBERS:
        yield f"In all, {len(failed)} of {tally.ensemble.total} members failed."
