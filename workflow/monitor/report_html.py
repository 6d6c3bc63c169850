"""A self-contained HTML report: problems, summary, curves, ledger, forgetting, events and config.

It has no scripts or external resources. Text from streams and configs is escaped, and the content
security policy allows only inline styles and embedded images.
"""

from __future__ import annotations

import base64
import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

from workflow.monitor import svg
from workflow.monitor.overview import RunOverview
from workflow.monitor.overview_reader import read_overview
from workflow.monitor.problems import list_problems
from workflow.monitor.run_data import RunData
from workflow.monitor.run_stats import sanitise
from workflow.monitor.terminal import LiveView
from workflow.monitor.thumbnails import decode_thumbnail, parse_axis, to_png
from workflow.monitor.wording import OUTCOMES, counted, intended_outcome, outcome_counts
from workflow.state.divergence import describe_divergence
from workflow.state.journal import as_int, number
from workflow.system.credentials import hide_in_yaml

LISTED_CHANGES = 20
MOST_CONFIG = 200_000  # characters
TITLES = {
    "density": "Density", "field": "B_z", "truth": "Phase space, validation particles",
    "model": "Phase space, the model's particles",
    "vortex_truth": "Vortex score", "vortex_model": "The model's vortex score",
}  # fmt: skip
STATES = {
    "running": "is in progress",
    "waiting": "is waiting",
    "ended": "completed",
    "stopped": "was stopped",
    "failed": "failed",
    "lost": "was lost: it was killed or its machine failed",
}
STYLE = """
:root { color-scheme: light dark; }
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; }
h1, h2 { line-height: 1.2; } h2 { margin-top: 2.2rem; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: .2rem .7rem .2rem 0; text-align: left; vertical-align: top; }
td.n { text-align: right; } h1, td, li { overflow-wrap: anywhere; }
.wide { overflow-x: auto; } .wide td, .wide th { overflow-wrap: normal; }
figure { display: inline-block; margin: .5rem 1.5rem .5rem 0; }
figure img { height: 15rem; image-rendering: pixelated; }
.bar { display: inline-block; height: .7em; background: #0072b2; }
pre { white-space: pre-wrap; overflow-wrap: anywhere; font-size: 13px; }
"""
HEAD = """<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline';
img-src data:">
<meta name="viewport" content="width=device-width, initial-scale=1">
"""


def render_report(run: RunData) -> str:
    """Return the report as an HTML document."""
    reader = read_overview(run.folder)
    view, overview = reader.view, reader.overview
    name = sanitise(run.folder.resolve().name)
    problems = list_problems(overview, view.state(time.time()), run.summary, run.folder)
    parts = {
        "Warnings and faults": _table(problems) if problems else "<p>None were recorded.</p>",
        "Overview": _table(view.rows()),
        "Curves": "".join(_curves(overview)) or "<p>Nothing was measured yet.</p>",
        "Physics": "".join(_physics(overview)) or "<p>No output was previewed.</p>",
        "Ledger": render_ledger(run.summary, view.tally.noun),
        "Forgetting": render_matrix(view.tally.forgetting.as_dict()),
        "Events": f"<ul>{''.join(f'<li>{escape(note)}</li>' for note in overview.notes())}</ul>",
        "Config": f"<pre>{escape(_text_of(run.folder / 'config.yaml'))}</pre>",
    }
    made = time.strftime("%Y-%m-%d %H:%M %Z")
    return "\n".join(
        [
            f"{HEAD}<title>{escape(name)}</title><style>{STYLE}{svg.STYLE}</style></head><body>",
            f"<h1>{escape(name)}</h1><p>{escape(render_outcome(run, view, reader.broken))}</p>",
            *(f"<h2>{title}</h2>{part}" for title, part in parts.items()),
            f"<p><small>Written by <code>billow report</code>, {made}. All times use this zone.",
            "</small></p></body></html>\n",
        ]
    )


def render_outcome(run: RunData, view: LiveView, broken: int = 0) -> str:
    """Summarise the outcome of the run in a paragraph; `broken` counts unreadable lines."""
    tally = view.tally
    lasted = (tally.last_t or 0.0) - (tally.first_t or 0.0)
    sentences = [
        f"This run {STATES[run.state]}.",
        f"In {lasted:.0f} s it received {tally.seen:,} {tally.noun}s, created {tally.samples:,} "
        f"samples, and took {tally.steps:,} training steps.",
    ]
    first, last = (number(run.summary.get(f"loss_{end}")) for end in ("first", "last"))
    if first is None or last is None:  # no summary: use the journal
        first, last = tally.held_out.first, tally.held_out.last
    if first is not None and last is not None:
        sentences.append(f"Its validation loss went from {first:.4g} to {last:.4g}.")
    if message := describe_divergence(run.summary):
        sentences.append(f"It {sanitise(message)}.")
    if tally.restarts:
        sentences.append(f"{tally.restarts} of its processes were lost and replaced.")
    if tally.suspects:
        sentences.append(f"Suspected Byzantine learners: {', '.join(sorted(tally.suspects))}.")
    if broken:
        sentences.append(f"{broken} lines of its journal could not be read.")
    return " ".join(sentences)


def _curves(overview: RunOverview) -> Iterator[str]:
    losses = sorted(_lines(overview, "learner/loss"), key=lambda line: line.name)
    scale = overview.tally.loss_scale
    losses = [svg.Line(name=one.name, x=one.x, y=scale.apply(one.x, one.y)) for one in losses]
    yield _titled(
        "Loss of each learner, and on validation data",
        [*losses, *_lines(overview, "learner/heldout_loss")],
        x="training step",
        y="loss",
        marks=overview.faults,
    )
    if overview.changes:
        steps = ", ".join(f"{step:.0f}" for step, _ in overview.changes[-LISTED_CHANGES:])
        yield (
            f"<p>Note that {overview.validation_note()}. Compare the validation loss only between "
            f"changes of its samples or units. The last were at steps {steps}.</p>"
        )
    windows = _lines(overview, "forgetting/loss")
    yield _titled(
        "Loss on each validation window of simulation time", windows, x="training step", y="loss"
    )
    came = _lines(overview, "stream/iteration")
    yield _titled("Latest output received", came, x="time since the start [s]", y="iteration")


def _physics(overview: RunOverview) -> Iterator[str]:
    lines = _lines(overview, "physics/fields")
    yield _titled("Field energy", lines, x="iteration", y="mean energy density [J/m³]")
    for name in ("physics/picture", "learner/picture"):
        for what, event in sorted(overview.pictures.get(name, {}).items()):
            if decode_thumbnail(event) is not None:
                yield _picture(TITLES.get(what, what), event)


def _picture(title: str, event: Mapping[str, Any]) -> str:
    image = base64.b64encode(to_png(event)).decode()
    low, high = (f"{number(event.get(end)) or 0.0:.4g}" for end in ("low", "high"))
    about = f"{title} {event.get('what') or ''}, step {event.get('step')}"
    axes = [parse_axis(event.get(axis)) for axis in "xy"]
    ends = "; ".join(f"{label} {first:.4g} to {last:.4g}" for label, first, last in axes)
    words = sanitise(
        f"{about}: {low} (dark or blue) to {high} {event.get('unit') or ''}. {ends}", 400
    )
    return (
        f'<figure><img alt="{escape(sanitise(title))}" src="data:image/png;base64,{image}">'
        f"<figcaption><small>{escape(words)}</small></figcaption></figure>"
    )


def render_ledger(summary: Mapping[str, Any], noun: str = "frame") -> str:
    """Render the outcomes of all frames from the summary."""
    ledger = summary.get("ledger")
    if not isinstance(ledger, dict):
        return "<p>The ledger is closed when a run ends; this one has not written its summary.</p>"
    produced = number(ledger.get("produced")) or 0.0
    closed = (
        "The ledger balances"
        if summary.get("ledger_closed") is True
        else "The ledger does NOT balance"
    )
    rows = []
    for outcome, count in outcome_counts(ledger).items():
        width = 20 * min(1.0, count / produced) if produced else 0.0
        bar = f'<span class="bar" style="width:{width:.2f}rem"></span>'
        name = OUTCOMES[outcome]
        rows.append(f'<tr><th>{name}</th><td class="n">{count:,}</td><td>{bar}</td></tr>')
    reasons = ledger.get("reasons")
    why = reasons.items() if isinstance(reasons, dict) else ()
    listed = [
        (counted(as_int(n) or 0, noun), text) for text, n in why if not intended_outcome(text)
    ]
    return (
        f"<p>{closed}: {produced:,.0f} {noun}s were produced, with these outcomes.</p>"
        f"<table>{''.join(rows)}</table>{_table(listed)}"
    )


def render_matrix(matrix: Mapping[str, Any]) -> str:
    """Render the forgetting matrix: steps as rows, windows as columns, shaded by loss."""
    windows, rows = matrix["windows"], matrix["losses"]
    if len(windows) < 2:
        return "<p>Not measured: this requires two validation windows of simulation time.</p>"
    known = [loss for row in rows for loss in row if loss is not None and math.isfinite(loss)]
    low, high = min(known, default=0.0), max(known, default=1.0)
    lines = []
    for step, row in zip(matrix["steps"], rows, strict=True):
        cells = "".join(_cell(loss, low, high) for loss in row)
        lines.append(f"<tr><th>step {step}</th>{cells}</tr>")
    heads = "".join(f"<th>{escape(sanitise(window, 40))}</th>" for window in windows)
    return (
        "<p>Loss on each window of simulation time (columns, oldest first), as last measured when "
        "each window ended (rows). Backward transfer "
        f"{matrix['backward_transfer']:+.3g}: below zero, earlier windows were forgotten.</p>"
        f'<div class="wide"><table><tr><th></th>{heads}</tr>{"".join(lines)}</table></div>'
    )


def _cell(loss: float | None, low: float, high: float) -> str:
    if loss is None:
        return "<td></td>"
    share = (loss - low) / ((high - low) or 1.0) if math.isfinite(loss) else 1.0
    style = f"background:rgba(213,94,0,{0.05 + 0.5 * share:.2f})"
    return f'<td class="n" style="{style}">{loss:.4g}</td>'


def _lines(overview: RunOverview, event: str) -> list[svg.Line]:
    points = {name: curve.sorted_points() for name, curve in overview.curves.get(event, {}).items()}
    return [svg.Line(name=name, x=x, y=y) for name, (x, y) in points.items()]


def _titled(title: str, lines: Sequence[svg.Line], **axes: Any) -> str:
    drawn = svg.chart(title, lines, **axes)
    return f"<h3>{title}</h3>{drawn}" if drawn else ""


def _table(rows: Iterable[tuple[str, str]]) -> str:
    cells = (
        f"<tr><th>{escape(name)}</th><td>{escape(sanitise(text, 2000))}</td></tr>"
        for name, text in rows
    )
    return f"<table>{''.join(cells)}</table>"


def _text_of(file: Path) -> str:
    if not file.resolve().is_relative_to(file.parent.resolve()):
        return "Not shown: the file links outside the run folder."
    try:
        return hide_in_yaml(file.read_text(errors="replace")[:MOST_CONFIG])
    except OSError:
        return "The file is missing or unreadable."
