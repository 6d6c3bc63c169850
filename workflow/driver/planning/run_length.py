"""Estimate the samples and steps of a run before it starts, from the metadata of its outputs."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np

from workflow import streams
from workflow.config.loader import Config
from workflow.config.schema import ReplayRatioRange
from workflow.data.abilities.source_abilities import ListsOutputs
from workflow.data.abilities.transform_abilities import SelectsBoxes, supports
from workflow.data.protocols import Transform
from workflow.data.types import Member
from workflow.driver.planning.source_schema import SourceSchema
from workflow.driver.plugin_abilities import HasBoxIndices
from workflow.errors import BillowError
from workflow.ingest import chain as chains
from workflow.ingest.box_choice import BoxChoice
from workflow.ingest.ensemble.design import Design, MemberSpec
from workflow.ingest.ensemble.members import MemberProducer
from workflow.ingest.ensemble.producer_feed import ProducerFeed
from workflow.ingest.partition import shard_of
from workflow.ingest.sample_count import SampleCounter, without_window_warnings
from workflow.streams.files.series import detect_engine
from workflow.streams.generator import is_generator
from workflow.streams.layouts.numbering import MAX_LISTED, ListedOutput, Stamp
from workflow.streams.openpmd.layout_opener import LayoutOpener
from workflow.training.replay.pacing import make_pacing

NO_LENGTH = "the source does not state its length"
ENOUGH_MEMBERS = 16  # to infer the length of the others


class RunLength(NamedTuple):
    """What to expect if no frame is dropped. `unknown` says why a value is None.

    If there are no samples, `dropped` has the commonest reasons.
    """

    samples: int | None = None
    steps: int | None = None
    unknown: str = NO_LENGTH
    dropped: str = ""


class Listing(NamedTuple):
    """The first outputs of a source or member, and the number of all."""

    outputs: Sequence[ListedOutput]
    total: int


def estimate_length(
    config: Config,
    chain: Sequence[Transform],
    schema: SourceSchema,
    *,
    within_s: float = 0.0,
    enough_steps: int | None = None,
) -> RunLength:
    """Return the length of a run.

    Args:
        within_s: For how long generators are run. With 0, the files of members are not read either.
        enough_steps: Give up on a generator that provides for so many, as it may never end.
    """
    if any(supports(stage, SelectsBoxes) and not _box_indices([stage]) for stage in chain):
        return RunLength(unknown="a transform selects boxes")
    until = time.monotonic() + within_s if within_s else None
    try:
        with without_window_warnings():
            listing = _Lister(config, chain, until, enough_steps).of_source(schema)
            tally = _Tally(config, chain)
            for output in listing.outputs:
                tally.add(output)
    except TimeoutError:
        hint = f" within {within_s:g} s" if within_s else "; `billow check` does that"
        return RunLength(unknown=f"the outputs of a simulation were not counted{hint}")
    except BillowError as e:
        return RunLength(unknown=str(e).rstrip("."))
    if name := tally.counter.uncertain:
        return RunLength(unknown=f"outputs without '{name}' give samples only if it is constant")
    samples = round(tally.samples * listing.total / max(1, len(listing.outputs)))
    if not samples:
        reasons = tally.counter.counts.dropped.most_common(2)
        dropped = "".join(f" {count} are dropped: {why}." for (why, _), count in reasons)
        return RunLength(0, 0, "", dropped)
    if tally.pacing.most:
        return RunLength(samples, unknown="the steps follow the speed of the simulation")
    steps = tally.steps_for(samples)
    return RunLength(samples, min(steps, config.limits.max_steps or steps), "")


def with_step_limit(config: Config, chain: Sequence[Transform], schema: SourceSchema) -> Config:
    """Lower the batches per sample to fit `limits.steps_before_end`, if the steps are known."""
    limit, rate = config.limits.steps_before_end, config.replay.batches_per_sample
    if limit is None or isinstance(rate, ReplayRatioRange):
        return config
    length = estimate_length(config, chain, schema)
    if not (length.steps and length.samples) or length.samples * rate <= limit * config.parts:
        return config
    fitting = limit * config.parts / length.samples
    replay = config.replay.model_copy(update={"batches_per_sample": fitting})
    return config.model_copy(update={"replay": replay})


class _Tally:
    """Counts the training samples of outputs, and finds the one after which training starts."""

    def __init__(self, config: Config, chain: Sequence[Transform]) -> None:
        every = 0 if config.validation.data else config.validation.every
        self.counter = SampleCounter(
            chain,
            every,
            config.validation.windows,
            last=config.validation.last_outputs,
            is_ensemble=config.source.ensemble is not None,
        )
        self.pacing = make_pacing(config)
        self.samples = 0
        self._config = config
        self._boxes = _box_indices(chain)
        self._choice = BoxChoice.of(config, chain)

    def add(self, output: ListedOutput) -> None:
        source, parts = self._config.source, self.pacing.parts
        boxes = self._boxes or range(source.tile_count or output.boxes)
        if self._choice is not None:
            ordinal = self.counter.ordinal(output.stamp)
            if self._choice.begins_turn(len(boxes), ordinal):
                self.counter.end_windows(output.stamp)
            empty: Set[int] = frozenset()
            if not source.tile_count:
                lacking = [output.empty_species.get(box, frozenset()) for box in boxes]
                empty = self._choice.empty_places(lacking)
            places = self._choice.places(len(boxes), ordinal, output.stamp.member, empty)
            boxes = [boxes[place] for place in places]
        if not self.counter.add(output.stamp, output.records):
            return
        self.samples += len(boxes)
        if not self.pacing.warm:
            iteration = output.stamp.iteration
            self.pacing.insert([shard_of(source.name, iteration, box, parts) for box in boxes])

    def steps_for(self, samples: int) -> int:
        return self.pacing.steps_for(samples, after_end=self._config.limits.steps_after_end)


def _box_indices(chain: Sequence[Transform]) -> Sequence[int]:
    stages = (stage for stage in reversed(chain) if supports(stage, HasBoxIndices))
    return next((stage.indices for stage in stages if stage.indices), ())


@dataclass(frozen=True)
class _Lister:
    """Lists outputs in a run's order. Raises TimeoutError, or BillowError with another reason."""

    config: Config
    chain: Sequence[Transform]
    until: float | None  # in `time.monotonic`
    enough_steps: int | None

    def of_source(self, schema: SourceSchema) -> Listing:
        source = self.config.source
        if source.secondary_streams:
            raise BillowError(NO_LENGTH)
        if source.ensemble is not None:
            design = Design(self.config)
            if source.ensemble.last_output:
                boxes = 1 if source.layout and source.layout.points else schema.boxes
                members = {0: self._regular(range(1), boxes)}
            else:
                members = self._of_members(design)
            return _merged(design, members, source.ensemble.concurrency)
        if source.producer is not None:
            only = MemberSpec(index=0, parameters={}, seed=self.config.seed, held_out=False)
            return self._of_member(only)
        if schema.iterations is None:
            raise BillowError(NO_LENGTH)
        return Listing(schema.outputs, schema.iterations)

    def _of_members(self, design: Design) -> dict[int, Listing]:
        """List all members, or enough of them if they agree or the time is over."""
        shuffled = np.random.default_rng(0).permutation(design.size).tolist()
        members: dict[int, Listing] = {}
        kinds: set[tuple[object, ...]] = set()
        for index in dict.fromkeys([0, design.size - 1, *shuffled]):
            if len(members) >= ENOUGH_MEMBERS and (len(kinds) == 1 or self._is_late()):
                break
            try:
                outputs, total = members[index] = self._of_member(design.member(index))
            except TimeoutError:
                if len(members) < (2 if len(kinds) == 1 else ENOUGH_MEMBERS):
                    raise
                break
            kinds.add((total, *(output.records for output in outputs)))
        return members

    def _of_member(self, member: MemberSpec) -> Listing:
        source = self.config.source
        files = source.ensemble.files if source.ensemble else ()
        if not (files or is_generator(source.producer)):
            producer = source.producer and MemberProducer.of(source.producer, member).producer
            if not supports(producer, ListsOutputs):
                raise BillowError(NO_LENGTH)
            return self._regular(_numbers_of(producer), producer.boxes())
        if self.until is None:
            raise TimeoutError
        if files:
            return self._of_files([*map(Path, files[member.index])])
        outputs = [*self._simulate(member)]
        return Listing(outputs, len(outputs))

    def _regular(self, numbers: range, boxes: int | None) -> Listing:
        """List outputs that are taken to have all records, and the times that the chain expects."""
        boxes = self.config.source.tile_count or boxes
        if boxes is None:
            raise BillowError(NO_LENGTH)
        windows = chains.time_windows(self.chain)
        dt_s = ((windows and windows.step.interval_s) or 1.0) / numbers.step
        records = chains.required_records(self.chain)
        stamps = (
            Stamp(iteration=number, time_s=number * dt_s, dt_s=dt_s, member=None)
            for number in numbers[:MAX_LISTED]
        )
        return Listing([ListedOutput(stamp, records, boxes) for stamp in stamps], len(numbers))

    def _of_files(self, paths: Sequence[Path]) -> Listing:
        """List a member's series, with the records that its secondary ones add."""
        main = streams.describe(paths[0], detect_engine(paths[0]), self.config.source.layout)
        outputs = main.outputs
        for path in paths[1:]:
            added = {each.stamp.iteration: each.records for each in streams.describe(path).outputs}
            outputs = tuple(
                each._replace(records=each.records + added.get(each.stamp.iteration, ()))
                for each in outputs
            )
        return Listing(outputs, len(main.iterations))

    def _simulate(self, member: MemberSpec) -> Iterator[ListedOutput]:
        opened, alone = LayoutOpener(self.config.source.name), _Tally(self.config, self.chain)
        with closing(ProducerFeed(self.config.source.producer or {}, member)) as feed:
            while not self._is_late():
                if (written := feed.poll()) is None:
                    return
                output = ListedOutput.of(opened(written.content))
                alone.add(output)
                if self.enough_steps and alone.steps_for(alone.samples) >= self.enough_steps:
                    raise BillowError("the outputs beyond that limit were not counted")
                yield output
        raise TimeoutError

    def _is_late(self) -> bool:
        return self.until is None or time.monotonic() >= self.until


def _numbers_of(producer: ListsOutputs) -> range:
    """Return as many numbers as a producer has outputs, with the spacing of its first two."""
    outputs = producer.outputs
    first, second, *_ = *islice(outputs if isinstance(outputs, Iterable) else (), 2), 0, 1
    period = max(1, second - first)
    return range(first, first + len(outputs) * period, period)


def _merged(design: Design, members: Mapping[int, Listing], concurrency: int) -> Listing:
    """Join the members of an ensemble. Those that were listed stand in for the others."""
    listed = [*members.values()]
    listings = [members.get(i, listed[i % len(listed)]) for i in range(design.size)]
    outputs = [*islice(_in_turns(design, listings, concurrency), MAX_LISTED)]
    return Listing(outputs, sum(listing.total for listing in listings))


def _in_turns(
    design: Design, listings: Sequence[Listing], concurrency: int
) -> Iterator[ListedOutput]:
    """Yield the members' outputs with the order and the labels that the multiplexer gives them."""
    waiting = (
        (design.member(index), enumerate(listing.outputs)) for index, listing in enumerate(listings)
    )
    turns = deque(islice(waiting, concurrency))
    number = 0
    while turns:
        spec, outputs = turns.popleft()
        step, output = next(outputs, (0, None))
        if output is None:
            turns.extend(islice(waiting, 1))
            continue
        turns.append((spec, outputs))
        member = Member(
            index=spec.index,
            step=step,
            held_out=spec.held_out,
            running=tuple(other.index for other, _ in turns),
            iteration=output.stamp.iteration,
        )
        yield output._replace(stamp=replace(output.stamp, iteration=number, member=member))
        number += 1
