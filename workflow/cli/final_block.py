"""The block that ends the output of `billow run`. summary.json has the details."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from workflow.averaging.schemes import describe_devices
from workflow.cli.next_commands import next_commands
from workflow.errors import CheckpointError
from workflow.monitor.run_stats import one_line, sanitise
from workflow.monitor.run_warnings import read_warnings
from workflow.monitor.terminal import COLOURS
from workflow.scores import verdict
from workflow.state.checkpoint import INCOMPLETE, list_checkpoints, read_metadata
from workflow.streams.readers.copier import MISSING
from workflow.utils.commands import billow_command, short_path
from workflow.windows.tracks import FILLING, HELD_OUT

Summary = Mapping[str, Any]
Rows = Iterator[tuple[str, str]]

MOST_LINES = 40  # of a row
MOST_LISTED = 3  # warnings, and reasons for missing boxes
MOST_MEMBERS = 10
OUTCOMES = {
    "trained": "trained on",
    "held_out": "held out",
    "inputs": "only inputs",
    "untrained": "never drawn",
    "dropped": "dropped",
    "unread": "not yet read",
    "before_join": "sent before the run joined",
}


def print_summary(summary: Summary, folder: Path) -> None:
    """Print what happened in a run, what it learned and lost, and the commands to go on with."""
    rows = [
        ("status", _status(summary)),
        *_training(summary),
        *_validation(summary),
        *_data(summary),
        *_ensemble(summary),
        *_faults(summary),
        *_warnings(summary, folder),
        ("weights", _weights(summary, folder)),
        *next_commands(summary, folder),
    ]
    console = Console(soft_wrap=True)  # a line break would spoil a command
    width = max(len(label) for label, _ in rows) + 2
    styles = {"status": COLOURS[_state(summary)], "warnings": "yellow"}
    for label, text in rows:
        lines = (sanitise(line, 4000) for line in text.split("\n", MOST_LINES))
        indented = f"\n{'':{width}}".join(lines)
        heading = sanitise(label).ljust(width)
        console.print(Text.assemble((heading, "bold"), (indented, styles.get(label, ""))))


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _state(summary: Summary) -> str:
    at_a_limit = summary["status"] == "stopped" and not summary.get("signal")
    return "ended" if at_a_limit else str(summary["status"])


def _status(summary: Summary) -> str:
    state, reason = _state(summary), summary["reason"]
    if reason == repr(KeyboardInterrupt()):
        return "aborted by a second Ctrl-C, without a complete final checkpoint"
    if state == "failed":
        return f"failed: {reason}"
    return f"{state} ({reason or 'the source has no more data'})"


def _training(summary: Summary) -> Rows:
    text = f"{_count(summary['training_steps'], 'step')} on {_count(summary['samples'], 'sample')}"
    text += f" in {summary['wall_s']:.0f} s"
    if devices := summary.get("devices"):
        text += f", on {describe_devices(devices)}"
        if set(devices) != {"CPU"}:  # GPUs may have fallen back on a slower scheme
            text += f"; scheme {summary['scheme']}"
    if bottleneck := summary.get("bottleneck"):
        text += f"; bottleneck: {bottleneck['stage']}"
    yield "training", text


def _validation(summary: Summary) -> Rows:
    first, last = summary["loss_first"], summary["loss_last"]
    if first is None or last is None:
        text = "not measured"
    else:  # summary.json stores NaN and infinity as text
        text = f"held-out loss {float(last):.4g} (untrained: {float(first):.4g})"
        text += _validation_notes(summary.get("validation") or {})
    if summary["training_steps"]:
        yield "validation", text
    if scores := summary.get("baselines"):
        baselines = {name: float(value) for name, value in scores["baselines"].items()}
        metric = scores["metric"]
        if "samples" in scores:
            metric += f" on {_count(scores['samples'], 'sample')}"
        yield "baselines", verdict(metric, float(scores["value"]), baselines, None)
    if best := summary.get("best"):
        criterion = best.get("criterion", "loss")
        text = f"step {best['step']}, {criterion} {float(best['loss']):.4g}"
        yield "best", f"{text}; evaluation and export use it"


def _validation_notes(facts: Mapping[str, Any]) -> str:
    """Return the number of samples, and the reasons to distrust their loss."""
    lines = [f" on {_count(facts['samples'], 'sample')}" if facts else ""]
    if repeated := facts.get("in_training_data"):
        lines.append(f"{repeated} of them are identical to training data")
    elif facts.get("between_training_outputs"):
        lines.append("optimistic: they lie between training outputs; see validation.data")
    if facts.get("units_moved"):
        lines.append(
            "the normalisation moved, and with it the units of this loss; see the baselines"
        )
    return "\n".join(lines)


def _data(summary: Summary) -> Rows:
    counts = dict(summary["ledger"])
    reasons = Counter[str](counts["reasons"])
    # No time window ends at these boxes, which is no loss of data.
    expected = [why for why in reasons if why.endswith((FILLING, HELD_OUT))]
    counts["inputs"] = sum(reasons.pop(why) for why in expected)
    counts["dropped"] = counts.get("dropped", 0) - counts["inputs"]
    parts = [f"{counts[name]} {words}" for name, words in OUTCOMES.items() if counts.get(name)]
    parts.append(f"{counts.get('lost') or 'none'} lost")
    unexplained = "" if summary["ledger_closed"] else "; some are NOT accounted for"
    yield "data", f"{counts['produced']} boxes: {', '.join(parts)}{unexplained}"
    status_explains_drops = "limits.max_dropped" in summary["reason"]
    for outcome in ["lost"] if status_explains_drops else ["dropped", "lost"]:
        if text := _reasons(reasons, f"{outcome}: "):
            yield outcome, text
    for name, join in summary["partners"].items():
        matched = f"{join['matched']} of its {join['iterations']} iterations matched"
        yield f"with {name}", f"{matched}, {join['state'] or 'running'}"
    for facts in summary["recording"]:
        yield "recording", _recording(facts)


def _reasons(reasons: Counter[str], prefix: str) -> str:
    """Return the most frequent reasons for one outcome, with their numbers of boxes."""
    found = [(why, n) for why, n in reasons.most_common() if why.startswith(prefix)]
    shown = [f"{n} by {why.removeprefix(prefix)}" for why, n in found[:MOST_LISTED]]
    return "; ".join(shown + ["more in summary.json"] * (len(found) > len(shown)))


def _recording(facts: Mapping[str, Any]) -> str:
    missing = "".join(f", {facts[name]} {what}" for name, what in MISSING.items() if facts[name])
    end = facts["end"].replace("_", " ") + (f": {facts['why']}" if facts["why"] else "")
    return f"{facts['iterations']} iterations in {facts['archive']}{missing}; {end}"


def _ensemble(summary: Summary) -> Rows:
    if not (ensemble := summary.get("ensemble")):
        return
    text = f"{ensemble['done']} of {ensemble['total']} members done"
    if ensemble["retries"]:
        text += f", {_count(ensemble['retries'], 'repeated attempt')}"
    if failed := [member for member in ensemble["members"] if member["state"] == "failed"]:
        values = ", ".join(f"{name}={value}" for name, value in failed[0]["parameters"].items())
        text += f", {len(failed)} failed: member {failed[0]['member']}"
        text += f" ({values})" if values else ""
        text += "".join(f", {member['member']}" for member in failed[1:MOST_MEMBERS])
        text += ", ..." if len(failed) > MOST_MEMBERS else ""
    yield "ensemble", text


def _faults(summary: Summary) -> Rows:
    nouns = {
        "restarts": "restart",
        "updates_skipped": "skipped update",
        "steps_lost": "repeated step",
        "damaged_frames": "damaged frame",
    }
    parts = [_count(summary[key], noun) for key, noun in nouns.items() if summary.get(key)]
    if redrawn := summary.get("steps_redrawn"):
        parts.append(f"{_count(redrawn, 'step')} repeated on new batches")
    if summary["suspects"]:
        parts.append(f"suspects: {', '.join(summary['suspects'])}")
    if parts:
        yield "faults", ", ".join(parts)


def _warnings(summary: Summary, folder: Path) -> Rows:
    reason = " ".join(summary["reason"].split())
    found = read_warnings(folder).kinds.values()  # loggers can warn after the summary is written
    lines = [one_line(warning.words()) for warning in found if not _repeats(warning.text, reason)]
    if len(lines) > MOST_LISTED + 1:
        command = billow_command("watch", folder, "--once")
        lines[MOST_LISTED:] = [f"and {len(lines) - MOST_LISTED} more: {command}"]
    if lines:
        yield "warnings", "\n".join(lines)


def _repeats(warning: str, reason: str) -> bool:
    """Return whether the reason of a failure already gives the cause that a warning names."""
    cause = warning.partition(": ")[2] or warning
    return len(cause.split()) > 1 and cause.rstrip(".") in reason


def _weights(summary: Summary, folder: Path) -> str:
    for path in list_checkpoints(folder):
        with suppress(CheckpointError, KeyError):
            facts = read_metadata(path)
            text = f"{short_path(path)}, digest {facts['weights_digest']}"
            if facts.get(INCOMPLETE):
                text += f"; it has only the weights: {facts[INCOMPLETE]}"
            if summary.get("weights_agree") is False:
                text += "; they were NOT equal in all learners"
            return text
    return "none were saved"
