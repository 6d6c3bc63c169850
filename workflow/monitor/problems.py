"""The faults and warnings with which the page begins."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

from workflow.errors import DataError
from workflow.monitor.diagnosis.report import Incident, stored_diagnosis
from workflow.monitor.overview import RunOverview
from workflow.monitor.run_stats import EnsembleProgress, RunWarning, sanitise
from workflow.state.checkpoint import list_checkpoints
from workflow.state.divergence import describe_divergence
from workflow.state.journal import as_int
from workflow.state.liveness import RunStatus, is_inline
from workflow.system.commands import billow_command
from workflow.system.credentials import hide_in_text
from workflow.system.plural import counted

MAX_MEMBERS = 20  # failed ones that are listed
MAX_INCIDENTS = 20
SAME_FAULT_S = 5.0  # between a process's loss and the incident that describes it


class Problem(NamedTuple):
    kind: Literal["fault", "warning"]
    text: str


def list_problems(
    overview: RunOverview,
    status: RunStatus,
    summary: Mapping[str, Any] | None,
    folder: Path,
) -> list[Problem]:
    """Return what went wrong in a run so far, the most serious first.

    A fault also leaves warnings, and an incident in the diagnosis of `folder`. It is listed once.
    """
    faults = [*_faults(overview, status, summary or {}, folder)]
    warnings = [
        warning.words()
        for warning in overview.tally.warnings.kinds.values()
        if not _is_about_fault(warning, overview)
    ]
    warnings += _other_incidents(overview, status, folder)
    return [
        *(Problem("fault", hide_in_text(text)) for text in faults),
        *(Problem("warning", hide_in_text(text)) for text in warnings),
    ]


def _faults(
    overview: RunOverview, status: RunStatus, summary: Mapping[str, Any], folder: Path
) -> Iterator[str]:
    tally = overview.tally
    processes = [*overview.lost.listed]
    if status.state in ("failed", "lost"):
        outcome = "failed" if status.state == "failed" else "was lost"
        text = f"The run {outcome}: {sanitise(' '.join(status.why.split()), 2000)}"
        if processes and processes[-1].why and processes[-1].why in text:
            fatal = processes.pop()
            text = f"{fatal.name} was lost at step {fatal.step}. Not recovered. {text}"
        if status.state == "lost" and status.over and folder.exists():
            text = f"{text.rstrip('.')}. {_how_to_resume(folder)}"
        yield text
    divergence = describe_divergence(summary)
    if divergence and divergence not in status.why:
        yield f"Training {sanitise(divergence)}."
    if tally.digests.differ is not None:
        yield f"Weights: {tally.digests.words()}"
    yield from _failed_members(tally.ensemble, status)
    frames = max(tally.lost, as_int(summary.get("frames_lost")) or 0)
    is_explained = frames == sum(lost.lost_frames for lost in processes)
    if frames and not is_explained:
        yield f"The run lost {counted(frames, tally.noun)} of the simulation."
    for learner, why in sorted(tally.suspects.items()):
        yield f"{learner} is suspected: {why}"
    for lost in processes:
        text = f"{lost.name} was lost at step {lost.step}"
        if lost.lost_frames and is_explained:
            text += f", and with it {counted(lost.lost_frames, tally.noun)}"
        yield f"{text}{_cause(lost.why)}. {lost.outcome(tally.steps, status)}"


def _how_to_resume(folder: Path) -> str:
    if (folder / "job").is_dir():
        return f"To resume it, repeat its `billow submit` with --out {folder} --continue."
    flags = ["--inline"] if is_inline(folder) else []
    if list_checkpoints(folder):
        return f"To resume it: {billow_command('run', '--resume', str(folder), *flags)}"
    again = [str(folder / "config.yaml"), "--out", str(folder), "--continue", *flags]
    return f"It has no checkpoint. To start it again: {billow_command('run', *again)}"


def _cause(why: str) -> str:
    return f": {why.rstrip('.')}" if why else ""


def _failed_members(ensemble: EnsembleProgress, status: RunStatus) -> Iterator[str]:
    """Describe the members with a failed attempt, beginning with those that were given up."""
    given_up = {member for member, row in ensemble.unfinished.items() if row[0] == "failed"}
    members = sorted(ensemble.failures, key=lambda member: (member not in given_up, member))
    for member in members[:MAX_MEMBERS]:
        if member in given_up:
            outcome = "Not recovered: it has no attempt left."
        elif ensemble.states[member] == "done":
            outcome = "Recovered: a later attempt finished."
        elif status.over:
            outcome = "Not recovered before the run ended."
        else:
            outcome = "Recovering: it gets another attempt."
        parameters, why = ensemble.failures[member]
        name = f"{member} ({parameters})" if parameters else member
        yield f"Ensemble member {name} failed{_cause(why)}. {outcome}"
    if len(members) > MAX_MEMBERS:
        yield (
            f"In all, {len(members)} of {ensemble.total} members failed, {len(given_up)} of them "
            "in every attempt."
        )


def _is_about_fault(warning: RunWarning, overview: RunOverview) -> bool:
    if warning.kind == "lost member":
        return bool(overview.tally.ensemble.failures)
    return any(warning.kind == f"lost {lost.name}" for lost in overview.lost.listed)


def _other_incidents(overview: RunOverview, status: RunStatus, folder: Path) -> Iterator[str]:
    """Describe the newest incidents that only the diagnosis has noticed, such as a slow link."""
    try:
        diagnosis = stored_diagnosis(folder)
    except DataError:  # the section of the diagnosis says so
        return
    for incident in diagnosis.incidents[-MAX_INCIDENTS:] if diagnosis else ():
        if _is_listed(incident, overview):
            continue
        if incident.ongoing:
            outcome = "It lasted until the run ended." if status.over else "It continues."
        else:
            outcome = f"It was over after {incident.end - incident.start:.0f} s."
        what = sanitise(f"{incident.type} on {incident.culprit}")
        yield f"The diagnosis found {what} at step {incident.step}. {outcome}"


def _is_listed(incident: Incident, overview: RunOverview) -> bool:
    if incident.type.startswith("byz") and incident.culprit in overview.tally.suspects:
        return True
    return any(
        lost.name in (incident.culprit, *incident.nodes)
        and incident.start - SAME_FAULT_S <= lost.t <= incident.end + SAME_FAULT_S
        for lost in overview.lost.listed
    )
