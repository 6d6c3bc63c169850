"""Scan a recording for its Series, records, boxes and iterations before a run starts."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.data.protocols import StreamReader
from workflow.data.types import Series, StreamState
from workflow.errors import ConfigError, DataError, IterationSkipped
from workflow.streams.layouts.numbering import MAX_LISTED, ListedOutput
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.series import read_series
from workflow.streams.readers.opening import READERS, open_reader
from workflow.streams.readers.step_reader import StepReader

if TYPE_CHECKING:
    from workflow.streams.layouts.spec import SourceLayout

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class RecordingInfo:
    """The metadata needed to validate a config against a recording and to replay it."""

    series: Series
    records: tuple[str, ...]  # that every iteration has
    boxes: int  # maximum over all iterations
    iterations: tuple[int, ...]
    finished: bool  # False: its writer did not close it
    iteration_bytes: int  # of the largest iteration
    occasional: tuple[str, ...] = ()  # records that only some iterations have
    skipped: tuple[str, ...] = ()  # why each unusable iteration or file was left out
    outputs: tuple[ListedOutput, ...] = field(default=(), repr=False)  # the first MAX_LISTED


def describe(
    path: Path | str, engine: str = "bp5", *, layout: SourceLayout | None = None
) -> RecordingInfo:
    """Scan a recording in this process; see `workflow.streams.describe`.

    A damaged BP file can crash the process, which `describe_in_subprocess` guards against.
    """
    with closing(RecordingScan(path, engine, layout)) as scan:
        while scan.advance() is not None:
            pass
        return scan.result()


class RecordingScan:
    """Collects a `RecordingInfo`, one iteration at a time."""

    def __init__(self, path: Path | str, engine: str, layout: SourceLayout | None) -> None:
        self._path = path
        self._reader = _open(path, engine.lower(), layout)
        self._series: Series | None = None
        self._always: set[str] = set()  # records that every iteration has
        self._ever: set[str] = set()
        self._varied: set[str] = set()  # components that are not one constant in all iterations
        self._skipped: list[str] = []
        self._iterations: list[int] = []
        self._outputs: list[ListedOutput] = []
        self._boxes = 0
        self._iteration_bytes = 0

    def advance(self) -> int | None:
        """Scan the next usable iteration and return its number, or None after the last one."""
        for iteration in readable_iterations(self._reader, self._skipped, IterationSkipped):
            try:
                series = read_series(iteration, *self._reader.software())
            except DataError as e:
                self._skipped.append(f"{self._path}, iteration {iteration.iteration}: {e}")
                iteration.release()
                continue
            self._add(iteration, series)
            listed = [ListedOutput.of(iteration)]
            iteration.release()
            with suppress(DataError):  # `poll` reports a bad output when the run reaches it
                numbers, stamps = self._reader.skip_alike()
                self._iterations += numbers
                listed += [listed[0]._replace(stamp=stamp) for stamp in stamps[:MAX_LISTED]]
            self._outputs += listed[: MAX_LISTED - len(self._outputs)]
            return iteration.iteration
        return None

    def _add(self, iteration: Iteration, series: Series) -> None:
        records = set(iteration.offers())
        if self._series is None:
            self._series = series
            self._always = records
        else:
            self._series = _merge_series(self._series, series, self._varied)
            self._always &= records
        self._ever |= records
        self._boxes = max(self._boxes, len(iteration.boxes))
        self._iteration_bytes = max(self._iteration_bytes, iteration.size())
        self._iterations.append(iteration.iteration)

    def result(self) -> RecordingInfo:
        """Return what was found. Raise DataError if no iteration was usable."""
        if self._series is None:
            empty = f"{self._path} contains no iterations."
            raise DataError(self._skipped[0] if self._skipped else empty)
        for reason in self._skipped:
            log.warning("Unusable iteration: %s", reason)
        return RecordingInfo(
            series=self._series,
            records=tuple(sorted(self._always)),
            boxes=self._boxes,
            iterations=tuple(self._iterations),
            finished=self._reader.state() is StreamState.ENDED,
            iteration_bytes=self._iteration_bytes,
            occasional=tuple(sorted(self._ever - self._always)),
            skipped=tuple(self._skipped),
            outputs=tuple(self._outputs),
        )

    def close(self) -> None:
        self._reader.close()


def readable_iterations(
    reader: StreamReader, errors: list[str], skipped: type[DataError] = DataError
) -> Iterator[Iteration]:
    """Yield the iterations of a file, and append to `errors` why others cannot be read."""
    while True:
        try:
            iteration = reader.poll()
        except skipped as e:
            errors.append(str(e))
            continue
        if iteration is None:
            return
        assert isinstance(iteration, Iteration)
        yield iteration


def _open(path: Path | str, engine: str, layout: SourceLayout | None) -> StepReader:
    engine = "bp5" if engine == "bp" else engine
    if engine == "sst" or engine not in READERS:
        raise ConfigError(
            f"describe: engine must be one of {', '.join([*READERS][1:])}, got '{engine}'. A "
            "live stream cannot be described before it runs."
        )
    reader = open_reader(
        engine, path, name=Path(path).name, deadline_s=0.0, follow=False, layout=layout
    )
    assert isinstance(reader, StepReader)
    return reader


def _merge_series(old: Series, new: Series, varied: set[str]) -> Series:
    """Add a later iteration's new metadata, such as late species, keeping earlier values."""
    both = old.units.keys() & new.units.keys()
    varied |= {c for c in both if old.constants.get(c) != new.constants.get(c)}
    constants = {**new.constants, **old.constants}
    return replace(
        old,
        units={**new.units, **old.units},
        meshes=old.meshes | new.meshes,
        mesh_position={**new.mesh_position, **old.mesh_position},
        constants={c: v for c, v in constants.items() if c not in varied},
        attributes={**new.attributes, **old.attributes},
    )
