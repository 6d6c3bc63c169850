"""The block that ends the output of `billow run`. summary.json has the details."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from workflow.commands.cli.display.next_commands import next_commands, unreached_limit
from workflow.driver.monitoring.pipeline import Pipeline
from workflow.driver.source.simulation_outlook import describe_outlook
from workflow.errors import CheckpointError, DataError
from workflow.monitor.run_stats import one_line, sanitise
from workflow.monitor.run_warnings import read_warnings
from workflow.monitor.terminal import COLOURS
from workflow.monitor.wording import (
    OUTCOMES,
    describe_devices,
    explain_metric,
    frame_noun,
    intended_outcome,
    outcome_counts,
)
from workflow.scoring.cost import StepCost
from workflow.scoring.model_verdict import Verdict, describe_scores
from workflow.scoring.phases import weak_phases
from workflow.state.checkpoint import INCOMPLETE, read_metadata, usable_checkpoints
from workflow.state.journal import as_int, run_file
from workflow.state.journal_reader import events_reversed
from workflow.state.ledger_entries import format_bytes
from workflow.state.liveness import ending_word
from workflow.state.simulation_wait import describe_wait
from workflow.streams.readers.copier import MISSING
from workflow.system.commands import billow_command, short_path, spelled
from workflow.system.plural import counted

Summary = Mapping[str, Any]
Rows = Iterator[tuple[str, str]]

MOST_LINES = 40  # of a row
MOST_LISTED = 3  # warnings, and reasons for missing frames
MOST_MEMBERS = 10
SAMPLED_OUTPUTS = 64  # the newest ones, which show whether a run has several boxes


def print_summary(summary: Summary, folder: Path) -> None:
    """Print what happened in a run, what it learned and lost, and the commands to go on with."""
    warnings = _warning_lines(summary, folder)
    of_losses = [line for line, kind in warnings.items() if kind not in ("", "lost member")]
    lost_processes = of_losses if summary.get("restarts") else []
    rows = [
        ("status", spelled(_status(summary)) + unreached_limit(summary, folder)),
        *_pipeline(summary),
        *_training(summary),
        *_validation(summary),
        *_data(summary, _frame_noun(folder)),
        *_ensemble(summary),
        *_faults(summary, lost_processes),
        *_warnings([line for line in warnings if line not in lost_processes], folder),
        ("weights", _weights(summary, folder)),
        *next_commands(summary, folder),
    ]
    console = Console(soft_wrap=True, force_jupyter=False)  # a line break would spoil a command
    width = max(len(label) for label, _ in rows) + 2
    styles = {"status": COLOURS[ending_word(summary)], "warnings": "yellow"}
    for label, text in rows:
        lines = (sanitise(line, 4000) for line in text.split("\n", MOST_LINES))
        indented = f"\n{'':{width}}".join(lines)
        heading = sanitise(label).ljust(width)
        console.print(Text.assemble((heading, "bold"), (indented, styles.get(label, ""))))


def _status(summary: Summary) -> str:
    state, reason = ending_word(summary), summary["reason"]
    if summary["kind"] == KeyboardInterrupt.__name__:
        return "aborted by a second Ctrl-C, without a complete final checkpoint"
    if summary["status"] == "failed":
        return f"failed: {reason}"
    return f"{state} ({reason or 'the source has no more data'})"


def _pipeline(summary: Summary) -> Rows:
    if pipeline := Pipeline.from_stored(summary.get("pipeline")):
        yield "pipeline", pipeline.describe()


def _training(summary: Summary) -> Rows:
    text = (
        f"{counted(summary['training_steps'], 'step')} on {counted(summary['samples'], 'sample')}"
    )
    text += f" in {summary['wall_s']:.0f} s"
    if devices := summary.get("devices"):
        if set(devices) == {"CPU"}:
            text += ", on CPU"
        else:  # GPUs may have fallen back on a slower scheme
            text += f", on {describe_devices(devices)}; scheme {summary['scheme']}"
    if bottleneck := summary.get("bottleneck"):
        text += f"; bottleneck: {bottleneck['stage']}"
    if skipped := summary.get("steps_skipped"):
        text += f"\nreplay.stall_budget skipped {counted(skipped, 'step')}"
        text += "; to make up for that, raise limits.steps_after_end"
    yield "training", text
    wait = spelled(describe_wait(summary.get("simulation_wait")))
    outlook = describe_outlook(summary.get("simulation_outlook"))
    if wait or outlook:
        yield "simulation", "\n".join(filter(None, [wait, outlook]))


def _validation(summary: Summary) -> Rows:
    first, last = summary["loss_first"], summary["loss_last"]
    if first is None or last is None:
        text = "not measured"
    else:  # summary.json stores NaN and infinity as text
        text = f"loss {float(last):.4g} (untrained: {float(first):.4g})"
        text += _validation_notes(summary.get("validation") or {})
    if summary["training_steps"]:
        yield "validation", text
    verdict = Verdict.of_summary(summary)
    for scores in verdict.scores:
        text = describe_scores(scores)
        if scores["metric"].endswith("]"):  # such as "W1 of particles[0]"
            text += f"\n{explain_metric(scores['metric'])}"
        yield "baselines", "\n".join([text, *weak_phases(scores)])
    if verdict.rollout:
        yield "rollouts", "\n".join(verdict.rollout.sentences())
    if cost := StepCost.from_stored(summary.get("cost")):
        yield "cost", "\n".join(cost.sentences())
    if remedy := summary.get("remedy"):
        yield "remedy", remedy
    if best := summary.get("best"):
        criterion = best.get("criterion", "loss")
        text = f"step {best['step']}, {criterion} {float(best['loss']):.4g}"
        yield "best", f"{text}; evaluation and export use it"


def _validation_notes(facts: Mapping[str, Any]) -> str:
    """Return the number of samples, and the reasons to distrust their loss."""
    lines = [f" on {counted(facts['samples'], 'sample')}" if facts else ""]
    if repeated := facts.get("in_training_data"):
        lines.append(f"{repeated} of them are identical to training data")
    elif facts.get("between_training_outputs"):
        lines.append(
            "optimistic: they lie between training outputs; see validation.last and validation.data"
        )
    if facts.get("units_moved"):
        lines.append("its scale followed the data during the run, so judge by the baselines")
    return "\n".join(lines)


def _frame_noun(folder: Path) -> str:
    boxes = 0
    with suppress(OSError, DataError):
        outputs = events_reversed(run_file(folder), ["stream/iteration"])
        for _, event in islice(outputs, SAMPLED_OUTPUTS):
            boxes = max(boxes, as_int(event.get("value")) or 0)
    return frame_noun(boxes) if boxes else "frame"


def _data(summary: Summary, noun: str) -> Rows:
    ledger = summary["ledger"]
    counts = outcome_counts(ledger)
    reasons = Counter({why: n for why, n in ledger["reasons"].items() if not intended_outcome(why)})
    parts = [f"{count} {OUTCOMES[name]}" for name, count in counts.items() if count]
    if "uncounted" in ledger:
        parts.append("an unknown number missed while the run was stopped")
    elif not counts["lost"]:
        parts.append("none lost")
    unexplained = "" if summary["ledger_closed"] else "; some are NOT accounted for"
    text = f"{counted(ledger['produced'], noun)}: {', '.join(parts)}{unexplained}"
    if written := summary.get("checkpoint_bytes"):
        offered, read = summary["bytes"]["offered"], summary["bytes"]["read"]
        text += f"; {format_bytes(offered)} streamed"
        if counts["skipped"] and offered:
            text += f", {100 * read / offered:.2g} % of it read"
        text += f", {format_bytes(written)} written to checkpoints"
    if unsaved := ledger.get("unsaved"):
        text += (
            f"\n{unsaved} left replay in a crash, as replay.checkpoint_budget had not saved them"
        )
    yield "data", text
    status_explains_drops = "limits.max_dropped" in summary["reason"]
    for outcome in ["lost"] if status_explains_drops else ["dropped", "lost"]:
        if text := _reasons(reasons, f"{outcome}: "):
            yield outcome, text
    for name, join in summary["partners"].items():
        matched = f"{join['matched']} of its {join['iterations']} outputs matched"
        yield f"with {name}", f"{matched}, {join['state'] or 'running'}"
    for facts in summary["recording"]:
        yield "recording", _recording(facts)


def _reasons(reasons: Counter[str], prefix: str) -> str:
    """Return the most frequent reasons for one outcome, with their numbers of frames."""
    found = [(why, n) for why, n in reasons.most_common() if why.startswith(prefix)]
    shown = [f"{n} by {why.removeprefix(prefix)}" for why, n in found[:MOST_LISTED]]
    return "; ".join(shown + ["more in summary.json"] * (len(found) > len(shown)))


def _recording(facts: Mapping[str, Any]) -> str:
    missing = "".join(f", {facts[name]} {what}" for name, what in MISSING.items() if facts[name])
    end = facts["end"].replace("_", " ") + (f": {facts['why']}" if facts["why"] else "")
    return f"{facts['iterations']} outputs in {facts['archive']}{missing}; {end}"


def _ensemble(summary: Summary) -> Rows:
    if not (ensemble := summary.get("ensemble")):
        return
    text = f"{ensemble['done']} of {ensemble['total']} members done"
    if ensemble["retries"]:
        text += f", {counted(ensemble['retries'], 'repeated attempt')}"
    if failed := [member for member in ensemble["members"] if member["state"] == "failed"]:
        values = ", ".join(f"{name}={value}" for name, value in failed[0]["parameters"].items())
        text += f", {len(failed)} failed: member {failed[0]['member']}"
        text += f" ({values})" if values else ""
        text += "".join(f", {member['member']}" for member in failed[1:MOST_MEMBERS])
        text += ", ..." if len(failed) > MOST_MEMBERS else ""
    yield "ensemble", text


def _faults(summary: Summary, lost_processes: list[str]) -> Rows:
    nouns = {
        "restarts": "restart",
        "updates_skipped": "skipped update",
        "steps_unprotected": "unprotected step",
        "steps_lost": "repeated step",
        "damaged_frames": "damaged frame",
    }
    parts = [counted(summary[key], noun) for key, noun in nouns.items() if summary.get(key)]
    if redrawn := summary.get("steps_redrawn"):
        parts.append(f"{counted(redrawn, 'step')} repeated on new batches")
    if summary["suspects"]:
        parts.append(f"suspects: {', '.join(summary['suspects'])}")
    if parts:
        text = ", ".join(parts)
        if summary.get("restarts") and summary["status"] != "failed":
            text += "; the run recovered"
        yield "faults", "\n".join([text, *lost_processes[:MOST_LISTED]])


def _warning_lines(summary: Summary, folder: Path) -> dict[str, str]:
    """Return the kind of each warning that the status does not repeat."""
    reason = " ".join(summary["reason"].split())
    found = read_warnings(folder).kinds.values()  # loggers can warn after the summary is written
    return {one_line(one.words()): one.kind for one in found if not _repeats(one.text, reason)}


def _warnings(lines: list[str], folder: Path) -> Rows:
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
    for path in usable_checkpoints(folder):
        with suppress(CheckpointError, KeyError):
            facts = read_metadata(path)
            text = f"{short_path(path)}, digest {facts['weights_digest']}"
            if facts.get(INCOMPLETE):
                text += f"; it has only the weights: {facts[INCOMPLETE]}"
            if summary.get("weights_agree") is False:
                text += "; they were NOT equal in all learners"
            return text
    return "none are good" if summary.get("divergence") else "none were saved"
