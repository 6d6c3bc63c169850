"""Try a generated config on its source: on the times of all outputs, and the values of a few."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np

from workflow import plugins
from workflow.config.loader import Config, load_config, parse
from workflow.driver.planning.chain_defaults import with_chain_defaults
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.local.offline import Selection, read_iterations
from workflow.ingest.local.pipeline import DropReport, Pipeline
from workflow.ingest.partition import HeldOutSelector
from workflow.scoring.holdout import holds_out_trajectory
from workflow.streams.layouts.numbering import Stamp
from workflow.suggestion.inventory import Inventory
from workflow.types import Box, DropKind, Dropped, Frame

FEW = 8  # outputs whose values are tried, if they give a sample


@dataclass
class Counts:
    """What became of some outputs. `dropped` counts the others by reason."""

    training: int = 0
    validation: int = 0
    dropped: DropReport = field(default_factory=DropReport)

    @property
    def total(self) -> int:
        return self.training + self.validation + self.dropped.total()


def count_windows(next_step: Mapping[str, Any], stamps: Sequence[Stamp]) -> Counts:
    """Pass outputs without values through the time windows of a `NextStep`, as a run does."""
    given = ["given"] if next_step.get("history") == 0 else []
    stage = plugins.build({**next_step, "given": given}, "init")
    selector = HeldOutSelector(stage.defaults([stage])["validation.every"])
    counts, values, box = Counts(), np.empty(0), Box(index=0, offset=(0,), extent=(1,))
    with _without_window_warnings():
        for stamp in stamps:
            if stamp.member is None and stamp.iteration in selector.known:
                counts.dropped["its step number is repeated", "defect"] += 1
                continue
            if stamp.member is None:
                held_out = selector.choose(stamp.iteration)
            else:
                held_out = holds_out_trajectory(stamp.member.index, selector.every)
            stage.windows.held_out = held_out
            frame = Frame(stream="", box=box, arrays={}, **vars(stamp))
            window = stage.windows.add(frame, values, dict.fromkeys(given, values))
            if isinstance(window, Dropped):
                counts.dropped[window.reason, window.kind] += 1
            elif held_out:
                counts.validation += 1
            else:
                counts.training += 1
    return counts


def try_config(source: Inventory, text: str) -> list[str]:
    """Return sentences on how many outputs become samples with a generated config.

    Raises:
        ConfigError: None does, although the source is finished or the values are at fault.
    """
    config = load_config(parse(text, "the generated config")[0])
    notes = source.inferred.notes if source.inferred else []
    lines = [f"Check: {note}" for note in notes if "steady" in note]
    for spec in config.transforms.chain:
        if spec["use"].endswith(":NextStep"):
            counts = count_windows(spec, source.stamps_with(spec["records"]))
            _require_samples(source, counts)
            first = "the first " if len(source.stamps) < len(source.recording.iterations) else ""
            lines.append(
                f"Of {first}{counts.total} outputs, {counts.training} become training samples and "
                f"{counts.validation} validation samples."
            )
            lines += [
                f"{count} are dropped: {reason}." for reason, count in counts.dropped.faults()
            ]
        elif spec["use"].endswith(":Subsample"):
            filled = sum(map(bool, source.species[spec["species"]].counts))
            lines.append(f"Of {len(source.boxes)} outputs, {filled} have particles for samples.")
    with _without_window_warnings():
        tried = _try_values(source, config)
    _require_samples(source, tried)
    faults = [
        (why, count) for why, count in tried.dropped.faults() if not any(why in s for s in lines)
    ]
    lines.append(
        f"The values of the first {tried.total} outputs were read; {tried.training} gave samples."
    )
    lines += [f"{count} of these are dropped: {reason}." for reason, count in faults]
    if source.unreadable:
        lines.append(f"{len(source.unreadable)} are unreadable: {source.unreadable[0]}")
    return lines


def _try_values(source: Inventory, config: Config) -> Counts:
    chain = [plugins.build(spec, "transforms.chain") for spec in config.transforms.chain]
    tiles = with_chain_defaults(config, chain).source.tiles
    selection = Selection(chain, tiles, draw=chains.draw_ranges(chain, seed=config.seed))
    iterations = read_iterations(
        [source.path],
        selection,
        name=source.path.name,
        layout=source.inferred.layout if source.inferred else None,
        engine=source.engine,
    )
    counts, pipeline = Counts(), Pipeline(chain, seed=config.seed)
    with closing(iterations):
        for iteration in islice(filter(None, iterations), len(source.stamps)):
            why: tuple[str, DropKind] = "it has none of the records", "defect"
            for made in map(pipeline.sample, iteration.frames_with_data()):
                if not isinstance(made, Dropped):
                    counts.training += 1
                    break
                why = made.reason, made.kind
            else:
                counts.dropped[why] += 1
            if counts.total >= FEW and counts.training:
                break
    return counts


def _require_samples(source: Inventory, counts: Counts) -> None:
    if counts.training or not (source.recording.finished or counts.dropped.faults()):
        return
    reasons = counts.dropped.faults() or [(why, n) for (why, _), n in counts.dropped.most_common()]
    raise ConfigError(
        f"{source.path}: none of {counts.total} outputs would become a training sample."
        + "".join(f" {count} are dropped: {reason}." for reason, count in reasons[:3])
    )


@contextmanager
def _without_window_warnings() -> Iterator[None]:
    """Leave these warnings to the run, since some are about settings that are then corrected."""
    logger = logging.getLogger("workflow.windows")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
