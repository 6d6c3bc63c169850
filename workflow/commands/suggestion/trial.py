"""Try a generated config on its source: on the times of all outputs, and the values of a few."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from itertools import islice
from typing import Any

from workflow.commands.suggestion.inventory import Inventory
from workflow.config.loader import Config, load_config, parse
from workflow.config.schema import ValidationConfig
from workflow.data import plugins
from workflow.data.abilities.transform_abilities import Unrolls, supports
from workflow.data.types import DropKind, Dropped, Frame
from workflow.driver.planning.chain_defaults import with_chain_defaults
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.local.offline import Selection, read_iterations
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.sample_count import Counts, SampleCounter, without_window_warnings
from workflow.streams.layouts.numbering import Stamp

FEW = 8  # outputs whose values are tried, if they give a sample
TILES = 4  # of each


def count_windows(
    next_step: Mapping[str, Any], stamps: Sequence[Stamp], every: int | None = None, last: int = 0
) -> Counts:
    """Return what a `NextStep` makes of outputs that have all its records."""
    stage = plugins.build(dict(next_step), "init")
    validation = ValidationConfig()
    has_members = any(stamp.member for stamp in stamps)  # these are held out whole
    default = validation.every if has_members else stage.defaults([stage])["validation.every"]
    counter = SampleCounter([stage], every or default, validation.windows, last=last)
    with without_window_warnings():
        for stamp in stamps:
            counter.add(stamp, stage.needs())
    return counter.counts


def try_config(source: Inventory, text: str) -> list[str]:
    """Return sentences on how many outputs become samples with a generated config.

    Raises:
        ConfigError: None does, although the source is finished or the values are at fault.
    """
    config = load_config(parse(text, "the generated config")[0])
    note = source.inferred.order_note if source.inferred else ""
    lines = [f"Check: {note}"] if note else []
    for spec in config.transforms.chain:
        if spec["use"].endswith(":NextStep"):
            validation = config.validation
            every = validation.every if "every" in validation.model_fields_set else None
            counts = count_windows(
                spec, source.stamps_with(spec["records"]), every, validation.last
            )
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
    with without_window_warnings():
        tried = _try_values(source, config)
    _require_samples(source, tried)
    faults = [
        (why, count) for why, count in tried.dropped.faults() if not any(why in s for s in lines)
    ]
    what = "could be paired" if _has_patches(config) else "gave samples"
    lines.append(
        f"The values of the first {tried.total} outputs were read; {tried.training} {what}."
    )
    lines += [f"{count} of these are dropped: {reason}." for reason, count in faults]
    if source.unreadable:
        lines.append(f"{len(source.unreadable)} are unreadable: {source.unreadable[0]}")
    return lines


def _has_patches(config: Config) -> bool:
    return any(spec["use"].endswith(":Patch") for spec in config.replay.augment)


def _try_values(source: Inventory, config: Config) -> Counts:
    chain = [plugins.build(spec, "transforms.chain") for spec in config.transforms.chain]
    if _has_patches(config):  # the window of a large grid would take the memory of ten outputs
        chain = [stage.one_step() if supports(stage, Unrolls) else stage for stage in chain]
    tiles = with_chain_defaults(config, chain).source.tiles
    draw = chains.draw_ranges(chain, seed=config.seed)
    selection = Selection(chain, tiles, max_boxes=TILES if tiles else None, draw=draw)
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
            if why := _why_no_sample(pipeline, iteration.frames_with_data()):
                counts.dropped[why] += 1
            else:
                counts.training += 1
            del iteration  # before the next one is read
            if counts.total >= FEW and counts.training:
                break
    return counts


def _why_no_sample(
    pipeline: Pipeline, frames: Iterable[Frame | Dropped]
) -> tuple[str, DropKind] | None:
    why: tuple[str, DropKind] = "it has none of the records", "defect"
    for made in map(pipeline.sample, frames):
        if not isinstance(made, Dropped):
            return None
        why = made.reason, made.kind
    return why


def _require_samples(source: Inventory, counts: Counts) -> None:
    if counts.training or not (source.recording.finished or counts.dropped.faults()):
        return
    reasons = counts.dropped.faults() or [(why, n) for (why, _), n in counts.dropped.most_common()]
    raise ConfigError(
        f"{source.name}: none of {counts.total} outputs would become a training sample."
        + "".join(f" {count} are dropped: {reason}." for reason, count in reasons[:3])
    )
