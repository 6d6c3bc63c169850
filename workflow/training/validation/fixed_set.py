"""The samples of `validation.data`, which take the place of held-out ones."""

from __future__ import annotations

import copy
import heapq
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from workflow import stored
from workflow.config.loader import Config
from workflow.context_arrays import without_context
from workflow.errors import BillowError, ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.offline import find_recordings
from workflow.ingest.unseen_data import is_config, load_source, read_simulations
from workflow.protocols import Transform
from workflow.runtime.executor import Executor
from workflow.transform_abilities import NamesParameters, supports
from workflow.types import Dropped, Frame, Member, Sample
from workflow.windows import NO_WINDOW, TimeWindows

log = logging.getLogger(__name__)

KEY = "validation.data"
STREAM = "validation"


def check_paths(config: Config) -> None:
    """Raise ConfigError if a file of the set is missing, or a config invalid. Nothing is read."""
    for path in map(Path, config.validation.data):
        try:
            (load_source if is_config(path) else find_recordings)(path)
        except ConfigError as e:
            raise ConfigError(f"{KEY}: {e}") from e


@dataclass(frozen=True)
class _Series:
    """What a series of fields must share with the training data."""

    path: Path
    frame: Frame  # one of its frames, without arrays
    windows: TimeWindows


class FixedSet:
    """Reads `validation.data` through a run's transforms, and keeps `validation.max_samples`.

    Raises:
        ConfigError: The data cannot be read, or gives no samples or some of different shapes.
    """

    def __init__(self, config: Config, chain: Sequence[Transform]) -> None:
        self._config = config
        self._chain = chain
        self._unchecked: list[_Series] = []
        self._simulations: dict[tuple[str, int], int] = {}  # by stream and member
        self._count = 0
        limit = config.validation.max_samples
        rng = np.random.default_rng(0)  # so that runs with different seeds can be compared
        try:
            kept = heapq.nsmallest(limit, enumerate(self._read()), key=lambda _: rng.random())
        except BillowError as e:
            raise ConfigError(f"{KEY}: {e}") from e
        self._samples = [sample for _, sample in sorted(kept, key=lambda entry: entry[0])]
        self._check_shapes()
        if self._count > limit:
            log.warning(
                "%s has %d samples, of which a random %d are used. To use all, raise "
                "validation.max_samples.",
                *(KEY, self._count, limit),
            )

    def take_samples(self, executor: Executor, *, store: bool) -> list[Sample]:
        """Hand the samples over. With `store`, large arrays move to the executor's store."""
        samples = []
        while self._samples:
            sample = self._samples.pop(0)
            samples.append(_in_store(sample, executor) if store else sample)
        return samples

    def compare_with(self, training: TimeWindows, *, has_ended: bool) -> None:
        """Raise ConfigError, once the training data is known, if this is other physics."""
        knows_step = training.step.confirmed or has_ended or not training.history
        if not (training.description.components and knows_step):
            return
        while self._unchecked:
            series = self._unchecked.pop(0)
            conflict = self._conflict(series, training)
            if conflict:
                raise ConfigError(
                    f"{KEY}: {series.path}: {conflict}. Use data like the training's."
                )
            for _, difference in training.description.differences(series.frame):
                log.warning("%s: %s: %s", KEY, series.path, difference)

    def _conflict(self, series: _Series, training: TimeWindows) -> str:
        period = series.windows.period
        if period and training.period and not training.step.same(period, training.period):
            return f"its outputs are {period} apart, but those of the training {training.period}"
        own = series.windows.description.parameters
        trained = training.description.parameters
        for stage in self._chain:
            if supports(stage, NamesParameters) and stage.with_names(own) != stage.with_names(
                trained
            ):
                return f"it has the parameters {own}, but the model takes {trained}"
        return training.description.conflict(series.frame)

    def _read(self) -> Iterator[Sample]:
        paths = [Path(path) for path in self._config.validation.data]
        if Path(self._config.source.contact or "") in paths:
            log.warning("%s names the training data.", KEY)
        for path, frames in read_simulations(paths, self._chain, self._config, STREAM):
            yield from self._transform(path, frames)

    def _transform(self, path: Path, frames: Iterator[Frame | Dropped]) -> Iterator[Sample]:
        chain = copy.deepcopy(self._chain)  # so that no time window joins two series
        windows = chains.time_windows(chain)
        if windows is not None:
            windows.held_out = True
        before = self._count
        dropped = Counter[str]()
        for frame in frames:
            made = frame if isinstance(frame, Dropped) else chains.run(chain, frame, seed=0)
            if isinstance(made, Dropped):
                dropped[made.reason] += 1
                continue
            if self._count == before and windows is not None and isinstance(frame, Frame):
                self._unchecked.append(_Series(path, self._described(frame), windows))
            self._count += 1
            yield replace(made, member=self._member(made))
        if self._count == before:
            needed = ", ".join(chains.required_records(chain))
            why = "".join(f" Most were dropped: {reason}." for reason, _ in dropped.most_common(1))
            raise DataError(f"{path}: no box produced a sample. The run needs {needed}.{why}")
        for reason, boxes in dropped.most_common(3):
            if not reason.startswith(NO_WINDOW):
                log.warning("%s: %s: %d boxes dropped: %s", KEY, path, boxes, reason)

    def _described(self, frame: Frame) -> Frame:
        """Return a frame with the summaries of its fields, as a time window receives it."""
        chain = copy.deepcopy(self._chain)
        prepare = chains.stacked if chains.stacks_first(chain) else chains.prepare
        prepared = prepare(chain, frame, seed=0)
        return replace(prepared if isinstance(prepared, Frame) else frame, arrays={})

    def _member(self, sample: Sample) -> Member | None:
        """Number the members of all series consecutively."""
        if sample.member is None:
            return None
        key = sample.stream, sample.member.index
        index = self._simulations.setdefault(key, len(self._simulations))
        return replace(sample.member, index=index, held_out=True)

    def _check_shapes(self) -> None:
        shapes = [
            {name: array.shape for name, array in without_context(sample.arrays).items()}
            for sample in self._samples
        ]
        other = next((found for found in shapes if found != shapes[0]), None)
        if other is not None and not chains.is_ragged(self._chain):
            raise ConfigError(f"{KEY} needs samples of one shape, got {shapes[0]} and {other}.")


def _in_store(sample: Sample, executor: Executor) -> Sample:
    """Store large arrays once, so that neither validations nor checkpoints copy them again."""
    arrays: dict[str, Any] = dict(sample.arrays)
    for name, array in sample.arrays.items():
        if array.nbytes >= stored.LARGE_BYTES:
            whole = stored.in_memory(array)
            source = executor.share(executor.keep(stored.fetch(whole.pieces)))
            pieces = tuple(piece._replace(source=source) for piece in whole.pieces)
            arrays[name] = replace(whole, pieces=pieces)
    return replace(sample, arrays=arrays)
