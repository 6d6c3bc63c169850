"""The samples of `validation.data`, which take the place of held-out ones."""

from __future__ import annotations

import heapq
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from workflow.config.loader import Config
from workflow.data.abilities.context_arrays import without_context
from workflow.data.arrays import scratch, stored
from workflow.data.contract import DataContract, differences
from workflow.data.protocols import Transform
from workflow.data.tiles import Tiles, make_tiles
from workflow.data.types import Dropped, Frame, Member, Sample
from workflow.data.windows import Instant, ModelStep
from workflow.errors import BillowError, ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.contracts import ContractCheck, takes_other_parameters
from workflow.ingest.local.offline import each_frame, find_recordings
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.trained_chain import sample_spacing
from workflow.ingest.local.unseen_data import Data, is_config, load_source, read_simulations
from workflow.runtime.executor import Executor
from workflow.scoring.phases import TimeSpans
from workflow.training.validation.whole_outputs import WholeOutputs

log = logging.getLogger(__name__)

KEY = "validation.data"
STREAM = "validation"


def check_paths(config: Config) -> None:
    """Raise ConfigError if a file of the set is missing, or a config invalid. Nothing is read."""
    for data in _data_of(config):
        try:
            if isinstance(data, Path) and not is_config(data):
                find_recordings(data)
            else:
                load_source(data)
        except ConfigError as e:
            raise ConfigError(f"{KEY}: {e}") from e


def _data_of(config: Config) -> list[Data]:
    return [Path(one) if isinstance(one, str) else one for one in config.validation.data]


class FixedSet:
    """Reads `validation.data` through a run's transforms, and keeps `validation.max_samples`.

    `cut` gives a sample the size of a training sample.

    Attributes:
        spans: The times of its simulations.

    Raises:
        ConfigError: The data cannot be read, or gives no samples or some of different shapes.
    """

    def __init__(
        self,
        config: Config,
        chain: Sequence[Transform],
        cut: Callable[[Sample], Sample] | None = None,
        *,
        keeps_whole: bool = False,
    ) -> None:
        self._keeps_whole = keeps_whole
        self._cut = cut or (lambda sample: sample)
        self._config = config
        self._chain = chain
        self._read_all(None)

    def _read_all(self, contract: DataContract | None) -> None:
        self._contracts: list[tuple[DataContract, ContractCheck]] = []  # of each series
        self._simulations: dict[tuple[str, int], int] = {}  # by stream and member
        self._count = 0
        self.spans = TimeSpans()
        self._whole = WholeOutputs()
        limit = self._config.validation.max_samples
        rng = np.random.default_rng(0)  # so that runs with different seeds can be compared
        try:
            kept = heapq.nsmallest(
                limit, enumerate(self._read(contract)), key=lambda _: rng.random()
            )
        except BillowError as e:
            raise ConfigError(f"{KEY}: {str(e).removeprefix(f'{KEY}: ')}") from e
        self._samples = [sample for _, sample in sorted(kept, key=lambda entry: entry[0])]
        self._check_shapes()
        if self._count > limit and contract is None:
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

    def take_whole(self, executor: Executor, *, store: bool) -> list[Sample]:
        """Likewise, those that `WholeOutputs` has kept uncut."""
        samples, self._whole = self._whole.samples(), WholeOutputs()
        return [_in_store(sample, executor) if store else sample for sample in samples]

    def conform(self, training: DataContract, step: ModelStep | None) -> bool:
        """Read the data again for the training's contract if it does not fit, and say so.

        Args:
            training: What is known of the training data so far.
            step: That of its time windows, if it is final.

        Raises:
            ConfigError: Its order was not the only difference.
        """
        training = replace(training, step=step.known if step else None, ranges={}, region=())
        if all(self._fits(training, step, own, check) for own, check in self._contracts):
            return False
        self._read_all(training)
        return True

    def _fits(
        self,
        training: DataContract,
        step: ModelStep | None,
        own: DataContract,
        check: ContractCheck,
    ) -> bool:
        if step and step.known and own.step and not step.same(Instant(*own.step), step.known):
            return False
        if takes_other_parameters(self._chain, own.parameters, training.parameters):
            return False
        found = differences(training, own)
        may_be_rolled = any(difference.topic == "region" for difference in found)
        return not may_be_rolled and not check.judge(found)

    def _read(self, contract: DataContract | None) -> Iterator[Sample]:
        paths = _data_of(self._config)
        if Path(self._config.source.contact or "") in paths and contract is None:
            log.warning("%s names the training data.", KEY)
        for series in read_simulations(paths, self._chain, self._config, STREAM, contract=contract):
            where = f"{KEY}: {series.path}"
            pipeline = Pipeline(self._chain, seed=0, contract=contract, where=where)
            if pipeline.windows is not None:
                pipeline.windows.held_out = True
            frames = map(self._note_time, each_frame(series.iterations))
            for sample in pipeline.samples(frames, series.report.records):
                self._count += 1
                if self._keeps_whole and not self._contracts:  # of the first series
                    spacing = sample_spacing((), pipeline.windows, pipeline.contract)
                    self._whole.spacing = partial(replace, spacing)
                    kept = _middle_tile(sample, self._config.source.tiles)
                    self._whole.offer([replace(kept, member=self._member(sample))])
                yield replace(self._cut(sample), member=self._member(sample))
            self._contracts.append((pipeline.contract, ContractCheck((), where=f"{where}: ")))

    def _note_time(self, frame: Frame | Dropped) -> Frame | Dropped:
        if isinstance(frame, Frame):
            self.spans.add(frame.stream, self._member(frame), frame.time_s)
        return frame

    def _member(self, sample: Sample | Frame) -> Member | None:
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
        if other is not None and not (
            chains.is_ragged(self._chain) or chains.has_mesh(self._chain)
        ):
            raise ConfigError(f"{KEY} needs samples of one shape, got {shapes[0]} and {other}.")


def _middle_tile(sample: Sample, tiles: Tiles | None) -> Sample:
    """Return one of a run's tiles, if a sample of the whole domain is too large for memory."""
    large = {name for name, array in sample.arrays.items() if scratch.on_disk(array)}
    if not (large and tiles):
        return sample
    boxes = make_tiles(sample.box.domain, tiles)
    box = next(one for one in boxes if all(place == n // 2 for _, place, n in one.tile))
    cells: Any = (..., *(slice(*box.spans[axis][:2]) for axis in box.axes[::-1]))
    cut = {name: np.array(sample.arrays[name][cells]) for name in large}
    return replace(sample, box=box, arrays={**sample.arrays, **cut})


def _in_store(sample: Sample, executor: Executor) -> Sample:
    """Store large arrays once, so that neither validations nor checkpoints copy them again."""
    arrays: dict[str, Any] = dict(sample.arrays)
    for name, array in sample.arrays.items():
        if array.nbytes >= stored.LARGE_BYTES:
            whole = stored.in_memory(array, measured=array.dtype.kind == "f" and array.ndim > 1)
            source = executor.share(executor.keep(stored.fetch(whole.pieces)))
            pieces = tuple(piece._replace(source=source) for piece in whole.pieces)
            arrays[name] = replace(whole, pieces=pieces)
    return replace(sample, arrays=arrays)
