"""Console output of `billow run` and `billow check`."""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.live import Live
from rich.markup import escape

from workflow import streams
from workflow.averaging.schemes import describe_hardware
from workflow.config.loader import Config
from workflow.diagnosis.report import stored_diagnosis
from workflow.driver.checks.dry_run import Sizes
from workflow.driver.checks.peak import estimate, estimate_peak, iteration_bytes
from workflow.driver.planning.plan import Plan
from workflow.errors import CheckpointError, DataError
from workflow.ingest import chain as chains
from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.run_stats import sanitise
from workflow.runtime.memory import MIB
from workflow.scores import verdict
from workflow.state.bottleneck import describe_bottleneck
from workflow.state.checkpoint import FOLDER, list_checkpoints, read_metadata
from workflow.state.journal import Event
from workflow.state.journal_reader import journal_sizes
from workflow.state.ledger import ByteCounts, format_bytes
from workflow.streams.readers.copier import MISSING

if TYPE_CHECKING:
    from workflow.streams.readers.probe import RecordingInfo

REFRESH_S = 0.5
LINE_S = 5.0  # interval between progress lines without a terminal
MOST_LINES = 40  # of a row of the summary
SHARE = 0.2  # maximum fraction of time spent reading the journal
BACKLOG_BYTES = 2**26  # of the journal; the display skips a longer backlog


class RunDisplay:
    """Displays a live run from its journal."""

    def __init__(self, folder: Path, *, plain: bool) -> None:
        self._console = Console(stderr=False)
        self._reader = OverviewReader(folder, known=journal_sizes(folder))
        self._view = self._reader.view
        self._new: Iterator[tuple[Event, str | None, bool]] | None = None  # the backlog
        self._live: Live | None = None
        self._plain = plain or not self._console.is_terminal
        self._every_s = LINE_S if self._plain else REFRESH_S
        self._last = 0.0
        self._console.print(f"run folder: {escape(str(folder))}", soft_wrap=True)

    def __enter__(self) -> RunDisplay:
        if not self._plain:
            self._live = Live(self._view.render(), console=self._console, auto_refresh=False)
            self._live.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for _ in range(1 if self._new is None else 2):  # the backlog, then any newer events
            self._show(time.monotonic(), within_s=math.inf)
        if self._live is not None:
            self._live.__exit__(kind, error, trace)

    def turn(self) -> None:
        """Refresh the display if it is due. The driver calls this on every poll."""
        now = time.monotonic()
        if now - self._last >= self._every_s:
            self._show(now, within_s=SHARE * self._every_s)

    def _show(self, now: float, *, within_s: float) -> None:
        self._last = now
        if self._reader.limit_backlog(BACKLOG_BYTES):
            self._new = None
            if skipped := self._reader.skipped_bytes:
                self._console.print(
                    f"The counts shown omit {format_bytes(skipped)} of the journal. The summary "
                    "and `billow watch` cover the whole run."
                )
        until = time.monotonic() + within_s
        self._new = self._new or self._reader.each()
        for _, note, new in self._new:
            if new and note is not None and self._live is None:
                print(f"  {note}")
            if time.monotonic() > until:
                break
        else:
            self._new = None
        if self._live is not None:
            self._live.update(self._view.render(), refresh=True)
        else:
            print(self._view.one_line(), flush=True)


def print_summary(summary: Mapping[str, Any], folder: Path) -> None:
    """Print the outcome of a run from its summary."""
    console = Console()
    ledger = summary["ledger"]
    ends = ", ".join(
        f"{ledger[name]} {name.replace('_', ' ')}"
        for name in ("trained", "held_out", "untrained", "dropped", "lost", "unread", "before_join")
        if ledger.get(name)
    )
    rows = {
        "status": summary["status"] + (f" ({summary['reason']})" if summary["reason"] else ""),
        "held-out loss": _arrow(summary["loss_first"], summary["loss_last"]),
        **_baselines(summary.get("baselines")),
        "training": f"{summary['training_steps']} steps on {summary['samples']} samples; "
        f"first step after {_number(summary['first_step_s'])} s, {summary['wall_s']:.1f} s total",
        **_devices(summary),
        **_bottleneck(summary.get("bottleneck")),
        "ledger": ("closed: " if summary["ledger_closed"] else "OPEN: ")
        + f"{ledger['produced']} boxes = {ends or '0'}",
        **{fate: text for fate in ("dropped", "lost") if (text := _reasons(ledger, fate))},
        "data": str(ByteCounts(**summary["bytes"])),
        **{
            f"with {name}": f"{join['matched']} of its {join['iterations']} iterations matched, "
            f"{join['state'] or 'running'}"
            for name, join in summary["partners"].items()
        },
        "weights": _weights(summary, folder),
        **_only_weights(summary.get("checkpoint")),
        **_best(summary.get("best")),
        "faults": f"{summary['restarts']} restarts, {summary['updates_skipped']} updates skipped, "
        f"suspects: {', '.join(summary['suspects']) or 'none'}",
        **_lost_steps(summary),
        **{f"recording {n}": _recorded(r) for n, r in enumerate(summary["recording"], start=1)},
        "run folder": str(folder),
    }
    with suppress(DataError):
        if (diagnosis := stored_diagnosis(folder)) and diagnosis.incidents:
            rows["diagnosis"] = f"{diagnosis.headline()}; see billow diagnose {folder}"
    if summary["status"] != "ended" and list_checkpoints(folder):
        rows["to resume"] = f"billow run --resume {folder}"
        if summary["reason"].startswith("limits.max_steps"):
            rows["to resume"] += f" limits.max_steps={2 * summary['training_steps']}"
        elif summary["reason"].startswith("validation.patience"):
            rows["to resume"] += f" validation.patience={2 * summary['best']['stale']}"
    if divergence := summary.get("divergence"):
        rows.pop("to resume", None)
        if name := divergence["last_good_checkpoint"]:
            good = folder / FOLDER / name
            rows["to resume"] = f"billow run --resume {good} learners.optimizer.lr=LOWER"
    width = max(map(len, rows))
    for name, text in rows.items():  # not a table, which would cut long paths short
        lines = (sanitise(line, 2000) for line in text.split("\n", MOST_LINES))
        indented = f"\n{'':{width}}  ".join(lines)
        line = f"[bold]{escape(name):{width}}[/bold]  {escape(indented)}"
        console.print(line, soft_wrap=True, highlight=False, emoji=False)


def _only_weights(newest: Mapping[str, Any] | None) -> dict[str, str]:
    if not newest or not newest["incomplete"]:
        return {}
    return {"checkpoint": f"{newest['name']} has only the weights: {newest['incomplete']}"}


def _best(found: Mapping[str, Any] | None) -> dict[str, str]:
    if not found:
        return {}
    criterion = found.get("criterion", "held-out loss")
    return {"best": f"step {found['step']}, {criterion} {found['loss']:.4g}"}


def _devices(summary: Mapping[str, Any]) -> dict[str, str]:
    scheme = summary.get("scheme")
    return {"devices": describe_hardware(scheme, summary["devices"])} if scheme else {}


def _bottleneck(found: Mapping[str, Any] | None) -> dict[str, str]:
    return {"bottleneck": describe_bottleneck(found["stage"], found["shares"])} if found else {}


def _weights(summary: Mapping[str, Any], folder: Path) -> str:
    if summary["weights_digest"] is not None:
        unequal = " (NOT equal in all of them)" if summary["weights_agree"] is False else ""
        return f"{summary['weights_digest']} in {summary['learners_alive']} learners{unequal}"
    for path in list_checkpoints(folder):  # the run ended without asking its learners
        with suppress(CheckpointError, KeyError):
            return f"{read_metadata(path)['weights_digest']} in the checkpoint {path.name}"
    return "none were saved"


def _baselines(found: Mapping[str, Any] | None) -> dict[str, str]:
    if not found:
        return {}
    value = float(found["value"])  # summary.json stores infinity as text
    return {"baselines": verdict(found["metric"], value, found["baselines"], found["floor"])}


def _reasons(ledger: Mapping[str, Any], fate: str) -> str:
    """Return the most frequent reasons for one outcome, with their numbers of boxes."""
    prefix = f"{fate}: "
    found = Counter({why: n for why, n in ledger["reasons"].items() if why.startswith(prefix)})
    shown = [f"{n} by {why.removeprefix(prefix)}" for why, n in found.most_common(3)]
    return "; ".join(shown + ["more in summary.json"] * (len(found) > len(shown)))


def _recorded(facts: Mapping[str, Any]) -> str:
    """Describe the recording of one restart generation."""
    missing = "".join(f", {facts[name]} {what}" for name, what in MISSING.items() if facts[name])
    return (
        f"{facts['iterations']} iterations in {facts['archive']}{missing}; "
        f"{facts['end'].replace('_', ' ')}" + (f": {facts['why']}" if facts["why"] else "")
    )


def _lost_steps(summary: Mapping[str, Any]) -> dict[str, str]:
    if not (lost := summary.get("steps_lost")):
        return {}
    return {"steps lost": f"{lost}, taken again; {summary['steps_redrawn']} on new batches"}


def _arrow(first: float | None, last: float | None) -> str:
    if first is None or last is None:
        return "not measured"
    first, last = float(first), float(last)  # summary.json stores NaN and infinity as text
    share = f" ({last / first:.2f} of the initial loss)" if first else ""
    return f"{first:.4g} -> {last:.4g}{share}"


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.1f}"


def _recording_of(config: Config) -> RecordingInfo | None:
    """Describe the source if it is a recording; otherwise return None."""
    source = config.source
    if source.contact is None or source.stream.engine == "sst" or source.follow:
        return None
    return streams.describe(source.contact, source.stream.engine, source.layout)


def _describe_recording(recorded: RecordingInfo) -> str:
    first, last = recorded.iterations[0], recorded.iterations[-1]
    end = "" if recorded.finished else ", unfinished (still being written, or truncated)"
    return f"recorded: {len(recorded.iterations)} iterations, {first} to {last}{end}"


def print_estimate(config: Config, plan: Plan, sizes: Sizes | None = None) -> None:
    """Print the source, sample shapes and estimated memory use of a valid config.

    Raises:
        ConfigError: By the `sizes` of a dry run, the run cannot fit on this machine.
    """
    shapes = chains.output_shapes(plan.chain)
    recorded = _recording_of(config)
    size = recorded.iteration_bytes if recorded else iteration_bytes(plan)
    outputs = recorded.iterations if recorded else getattr(plan.producer, "outputs", None)
    length = None if outputs is None or config.source.ensemble else len(outputs)
    peak = sizes and estimate_peak(plan, sizes, iterations=length)
    if peak and config.cluster.address is None:
        peak.check()
    console = Console()
    lines = [
        f"config '{config.name}' is valid; nothing was started.",
        f"source '{config.source.name}': "
        + (f"{plan.boxes} boxes per iteration" if plan.boxes is not None else "boxes not known yet")
        + (f", records {', '.join(plan.records)}" if plan.records else ""),
        *([_describe_recording(recorded)] if recorded else []),
        "samples: "
        + ", ".join(f"{name} {'(any shape)' if s is None else s}" for name, s in shapes.items()),
        f"{config.learners.count} learners"
        + (f" of {config.learners.stages.count} stages" if config.learners.stages else "")
        + f", quorum {config.reducer.wanted(config.gradients)}",
        "memory, excluding process overhead, for iterations of "
        + ("unknown size:" if size is None else f"{size / MIB:.2f} MiB:"),
        *map(str, estimate(plan, size=size)),
        *([str(peak)] if peak else []),
    ]
    contact, stream = config.source.contact, config.source.stream
    if contact is not None and recorded is None and not Path(contact).exists():
        lines.append(
            f"note: '{contact}' does not exist yet; a run waits {stream.open_timeout_s:g} s for it"
        )
    if stream.parameters.get("QueueFullPolicy") == "Discard":
        lines.append("note: QueueFullPolicy Discard loses the NEWEST iterations when readers lag")
    for line in lines:
        console.print(escape(line), soft_wrap=True)
    sys.stdout.flush()
