"""`billow check`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console
from rich.markup import escape

from workflow import streams
from workflow.config.loader import Config
from workflow.driver.checks.dry_run import Sizes, dry_run
from workflow.driver.checks.peak import estimate, estimate_peak, iteration_bytes
from workflow.driver.checks.study import (
    check_box_sizes,
    check_study,
    describe_study,
    require_samples,
)
from workflow.driver.checks.traffic import check_traffic, describe_traffic
from workflow.driver.launch import ConfigLike, load_plan
from workflow.driver.planning.plan import Plan
from workflow.driver.planning.run_length import RunLength, estimate_length
from workflow.driver.planning.source_schema import SourceSchema
from workflow.errors import sanitise_text
from workflow.ingest import chain as chains
from workflow.runtime.memory import MIB

if TYPE_CHECKING:
    from workflow.streams.readers.probe import RecordingInfo

NOTABLE = 1.05  # the factor from which the peak of a longer stream is stated too
COUNT_S = 3.0  # for which simulations are run to count their outputs


def check_config(config: ConfigLike, *overrides: str) -> RunLength:
    """Print the memory, the plan and the outcome of a dry run, or raise ConfigError."""
    plan, sizes = load_plan(config, *overrides), Sizes()
    outcome = dry_run(plan, sizes)
    print_estimate(plan.config, plan, sizes)
    length = expected_length(plan)
    require_samples(length)
    lines = [*describe_traffic(plan, sizes.gradient_bytes), *describe_study(plan, length), outcome]
    print(sanitise_text("\n".join(lines)), flush=True)
    check_traffic(plan)
    check_study(plan, length)
    check_box_sizes(plan, sizes.read_bytes)
    return length


def expected_length(plan: Plan) -> RunLength:
    """Return the length of a run, for which generators may be run for a few seconds."""
    if plan.length.samples is None and plan.config.source.contact is None:
        return estimate_length(plan.config, plan.chain, SourceSchema(), within_s=COUNT_S)
    return plan.length


def _recording_of(config: Config) -> RecordingInfo | None:
    """Describe the source if it is a recording; otherwise return None."""
    source = config.source
    if source.contact is None or source.stream.engine == "sst" or source.follow:
        return None
    return streams.describe(source.contact, source.stream.engine, source.layout)


def _describe_recording(recorded: RecordingInfo) -> str:
    first, last = recorded.iterations[0], recorded.iterations[-1]
    end = "" if recorded.finished else ", unfinished (still being written, or truncated)"
    return f"recorded: {len(recorded.iterations)} outputs, iterations {first} to {last}{end}"


def print_estimate(config: Config, plan: Plan, sizes: Sizes | None = None) -> None:
    """Print the source, sample shapes and estimated memory use of a valid config.

    Raises:
        ConfigError: By the `sizes` of a dry run, the run cannot fit on this machine.
    """
    shapes = chains.output_shapes(plan.chain)
    recorded = _recording_of(config)
    size = recorded.iteration_bytes if recorded else iteration_bytes(plan)
    sample = None
    if sizes and sizes.arrays and sizes.shapes:
        shapes = {name: sizes.shapes.get(name, shape) for name, shape in shapes.items()}
        sample = sum(sizes.arrays.values())
        size = size or sizes.read_bytes * (plan.boxes or 0) or None
    outputs = recorded.iterations if recorded else getattr(plan.producer, "outputs", None)
    length = None if outputs is None or config.source.ensemble else len(outputs)
    peak = sizes and estimate_peak(plan, sizes, iterations=length)
    if peak and config.cluster.address is None:
        peak.check()
    console = Console(force_jupyter=False)
    lines = [
        f"config '{config.name}' is valid; nothing was started.",
        f"source '{config.source.name}': "
        + (
            f"{plan.boxes} box{'es' * (plan.boxes != 1)} per output"
            if plan.boxes is not None
            else "boxes not known yet"
        )
        + (f", records {', '.join(plan.records)}" if plan.records else ""),
        *([_describe_recording(recorded)] if recorded else []),
        "samples: "
        + ", ".join(f"{name} {'(any shape)' if s is None else s}" for name, s in shapes.items()),
        f"{config.learners.count} learners"
        + (f" of {config.learners.stages.count} stages" if config.learners.stages else "")
        + f", quorum {config.reducer.wanted(config.gradients)}",
        "memory, excluding process overhead, for outputs of "
        + ("unknown size:" if size is None else f"{size / MIB:.2f} MiB:"),
        *map(
            str, estimate(plan, size=size, sample=sample, patch=sizes.sampled_bytes if sizes else 0)
        ),
        *([str(peak)] if peak else []),
    ]
    full = estimate_peak(plan, sizes, iterations=None) if sizes and recorded else None
    if peak and full and full.total + full.frames > NOTABLE * (peak.total + peak.frames):
        lines.append(full.describe("with full replay, as on a long stream"))
        if not full.fits:
            lines.append("note: that does not fit on this machine; lower replay.reservoir")
    contact, stream = config.source.contact, config.source.stream
    if contact is not None and recorded is None and not Path(contact).exists():
        lines.append(
            f"note: '{contact}' does not exist yet; a run waits {stream.open_timeout_s:g} s for it"
        )
    if stream.parameters.get("QueueFullPolicy") == "Discard":
        lines.append("note: QueueFullPolicy Discard loses the NEWEST outputs when readers lag")
    for line in lines:
        console.print(escape(line), soft_wrap=True)
    sys.stdout.flush()
