"""Estimate the samples and steps of a run before it starts."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from workflow import streams
from workflow.abilities.source_abilities import ListsOutputs
from workflow.abilities.transform_abilities import SelectsBoxes, supports
from workflow.config.loader import Config
from workflow.driver.planning.source_schema import SourceSchema
from workflow.driver.plugin_abilities import HasBoxIndices
from workflow.ensemble.design import Design, MemberSpec
from workflow.ensemble.members import MemberProducer
from workflow.ensemble.producer_feed import ProducerFeed
from workflow.errors import BillowError
from workflow.ingest import chain as chains
from workflow.protocols import Transform
from workflow.scoring.holdout import holds_out_trajectory
from workflow.streams.files.series import detect_engine
from workflow.streams.generator import is_generator
from workflow.training.replay.pacing import expected_steps, make_pacing


class RunLength(NamedTuple):
    """What to expect if no frame is dropped. `unknown` says why a value is None."""

    samples: int | None = None
    steps: int | None = None
    unknown: str = "the source does not state its length"


def estimate_length(
    config: Config, chain: Sequence[Transform], schema: SourceSchema, *, within_s: float = 0.0
) -> RunLength:
    """Return the length of a run. For up to `within_s`, simulations are run to count outputs."""
    source = config.source
    outputs, boxes, members = schema.iterations, schema.boxes, schema.members
    if source.ensemble is not None and source.ensemble.last_output:
        outputs, boxes = 1, 1 if source.layout and source.layout.points else boxes
    elif source.ensemble is not None or source.producer is not None:
        try:
            outputs, boxes = _measure(config, time.monotonic() + within_s)
        except TimeoutError:
            hint = f" within {within_s:g} s" if within_s else "; `billow check` does that"
            return RunLength(unknown=f"the outputs of a simulation were not counted{hint}")
        except BillowError as e:
            return RunLength(unknown=str(e).rstrip("."))
    if outputs is None or boxes is None or source.secondary_streams:
        return RunLength()
    boxes = source.tile_count or boxes
    for stage in chain:
        if supports(stage, HasBoxIndices) and stage.indices:
            boxes = len(stage.indices)
        elif supports(stage, SelectsBoxes):
            return RunLength(unknown="a transform selects boxes")
    samples = boxes * _trained_outputs(config, chain, outputs, members)
    if make_pacing(config).most:
        return RunLength(samples, unknown="the steps follow the speed of the simulation")
    steps = expected_steps(config, samples)
    return RunLength(samples, min(steps, config.limits.max_steps or steps), "")


def _trained_outputs(config: Config, chain: Sequence[Transform], outputs: int, members: int) -> int:
    """Count those that end a training window. A file's `members` share its outputs equally."""
    windows = chains.time_windows(chain)
    offsets = range(0, windows.length * windows.stride, windows.stride) if windows else range(1)
    first = offsets[-1] + chains.history_length(chain)
    every, holds_out = config.validation.every, not config.validation.data
    if config.source.ensemble is not None:
        design = Design(config)
        return (design.size - design.count_held_out()) * max(0, outputs - first)
    if members:
        held_out = sum(holds_out and holds_out_trajectory(i, every) for i in range(members))
        return round((members - held_out) * max(0, outputs / members - first))
    phases = {(every // 2 + offset - first) % every for offset in offsets if holds_out}
    complete = range(first, outputs)
    return len(complete) - sum(len(complete[phase::every]) for phase in phases)


def _measure(config: Config, until: float) -> tuple[int | None, int | None]:
    """Return the outputs and boxes of a simulation; of an ensemble, its first and last member's."""
    members = [MemberSpec(index=0, parameters={}, seed=config.seed, held_out=False)]
    if config.source.ensemble is not None:
        design = Design(config)
        members = [design.member(index) for index in sorted({0, design.size - 1})]
    first, *others = {_measure_member(config, member, until) for member in members}
    if others:
        raise BillowError("the members differ in length")
    return first


def _measure_member(
    config: Config, member: MemberSpec, until: float
) -> tuple[int | None, int | None]:
    source = config.source
    files = source.ensemble.files if source.ensemble else ()
    if not (files or is_generator(source.producer)):
        producer = source.producer and MemberProducer.of(source.producer, member).producer
        if supports(producer, ListsOutputs):
            return len(producer.outputs), producer.boxes()
        return None, None
    _check_time(until)
    if files:
        path = Path(files[member.index][0])
        info = streams.describe(path, detect_engine(path), source.layout)
        return len(info.iterations), info.boxes
    count = 0
    with closing(ProducerFeed(source.producer or {}, member)) as feed:
        while feed.poll() is not None:
            count += 1
            _check_time(until)
    return count, 1


def _check_time(until: float) -> None:
    if time.monotonic() >= until:
        raise TimeoutError
