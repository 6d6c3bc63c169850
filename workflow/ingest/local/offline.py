"""Read a series and its secondary series in the calling process, joined by iteration.

`billow evaluate`, `infer` and `check` read through `read_iterations`. A run instead spreads this
work over actors; see `workflow.ingest.scheduling.stream_join`.

A frame's stream name seeds the random draws of the transforms. The caller therefore chooses the
name, which must not depend on a path.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from workflow import streams
from workflow.data.arrays.ranges import Draw
from workflow.data.protocols import Arrival, Transform
from workflow.data.tiles import Tiles, tiled
from workflow.data.types import Box, Dropped, Frame, StreamState
from workflow.errors import ConfigError, DataError, IterationSkipped, StreamBroken
from workflow.ingest import chain as chains
from workflow.ingest.actors.transform_actor import merge_iteration
from workflow.ingest.intervals import OutputIntervals
from workflow.ingest.local.spooling import read_to_disk
from workflow.ingest.secondary_records import SecondaryOutput
from workflow.streams.files.series import detect_contact_engine, detect_engine, series_exists
from workflow.streams.join import Join, PolledInput
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.step import DeclaredStep
from workflow.streams.openpmd.iteration import MainOutput
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.readers.copier import POLL_S
from workflow.streams.readers.step_reader import StepReader
from workflow.system.output_timer import Pace

log = logging.getLogger(__name__)

MAX_LEAD = 64  # iterations by which one live stream may lead another
LOST_S = 300.0  # least time without growth after which an unclosed file is given up
LAST_FILE_S = 10.0  # how long secondary files are awaited after the end of a live stream


@dataclass(frozen=True, kw_only=True)
class Iteration:
    """A copy of one iteration.

    Attributes:
        number: The iteration number.
        time_s: Simulation time [s].
        boxes: The boxes that were read.
        frames: One per box.
        delayed: It waited for a sparser secondary stream.
        has_followers: Further outputs have arrived with it, in a burst.
        declared: The step that a layout has made, which knows the cells of a mesh.
        whole: Its boxes and records, including those that were not read.
    """

    number: int
    time_s: float
    boxes: Sequence[Box]
    frames: Sequence[Frame | Dropped]
    delayed: bool = False
    has_followers: bool = False
    declared: DeclaredStep | None = None
    whole: MainOutput = field(default_factory=lambda: MainOutput((), ()))

    def frames_with_data(self) -> list[Frame | Dropped]:
        """Return the frames, except those that have none of the selected records."""
        return [frame for frame in self.frames if isinstance(frame, Dropped) or frame.arrays]


@dataclass(frozen=True)
class Selection:
    """What to copy from each iteration.

    Attributes:
        chain: The transforms, which determine the boxes and records.
        tiles: Replace the writer's boxes.
        max_boxes: Read only so many boxes, which are spread over the domain.
        draw: Chooses the particles to read; by default all.
        to_disk: Whether the only tile of a large grid is read into temporary files.
    """

    chain: Sequence[Transform]
    tiles: Tiles | None = None
    max_boxes: int | None = None
    draw: Draw | None = None
    to_disk: bool = False

    def copy(self, arrival: Arrival, intervals: OutputIntervals | None = None) -> Iteration:
        """Copy the selected data of an open iteration, and release it."""
        intervals = intervals or OutputIntervals(())
        step = getattr(getattr(arrival, "contents", None), "step", None)
        try:
            intervals.note(arrival)
            arrival = tiled(arrival, self.tiles)
            boxes = [box for box in arrival.boxes if chains.selects_box(self.chain, box)]
            if self.max_boxes and len(boxes) > self.max_boxes:
                boxes = [
                    boxes[i] for i in np.linspace(0, len(boxes) - 1, self.max_boxes, dtype=int)
                ]
            records = chains.offered_records(self.chain, arrival.offers())
            large = read_to_disk(arrival, boxes[0], records) if self.to_disk and boxes else None
            frames = intervals.stamp([large] if large else arrival.read(boxes, records, self.draw))
        finally:
            arrival.release()
        return Iteration(
            number=arrival.iteration,
            time_s=arrival.time_s,
            boxes=boxes,
            frames=frames,
            whole=MainOutput(arrival.boxes, arrival.offers()),
            declared=step if isinstance(step, DeclaredStep) else None,
        )


@dataclass
class ReadReport:
    """What `read_iterations` has found so far.

    Attributes:
        records: The records that any of the series had.
        missed: Iterations that were unreadable, or that the producer's queue discarded.
        lost: Whether the last main series ended without being closed.
        paces: By member, if a config is simulated instead.
        stride: The outputs in one step of the model that reads them.
    """

    records: set[str] = field(default_factory=set)
    missed: int = 0
    lost: bool = False
    paces: dict[int, Pace] = field(default_factory=dict)
    stride: int = 1


def read_iterations(
    paths: Sequence[Path],
    selection: Selection,
    *,
    name: str,
    layout: SourceLayout | None = None,
    engine: str | None = None,
    wait_s: float | None = None,
    report: ReadReport | None = None,
) -> Generator[Iteration | None]:
    """Yield the iterations of a series, with the records that its secondary series add.

    None is yielded while no iteration is ready, and for an unreadable one.

    Args:
        paths: The main series, followed by any secondary series.
        selection: What to read.
        name: The `stream` of the frames.
        layout: The meaning of the main series' arrays, if they are not openPMD.
        engine: That of the main series. By default it is inferred from the path.
        wait_s: Accept live streams and files that still grow, and wait this long for them to
            appear. If None, files are read as they are now.
        report: Is updated during the read.

    Raises:
        ConfigError: A path is ambiguous.
        DataError: A recording is damaged.
        StreamError: A stream does not appear or breaks.
    """
    report = report or ReadReport()
    follow = wait_s is not None
    running = follow and is_live(paths[0])
    with ExitStack() as stack:

        def open_series(
            kind: type[_Series], path: Path, engine: str | None, layout: SourceLayout | None
        ) -> _Series:
            reader = _open_reader(path, name, engine, layout, wait_s, running=running)
            stack.callback(reader.close)
            return kind(reader, selection, report, live=follow and is_live(path), follow=follow)

        main = open_series(_Series, paths[0], engine, layout)
        others = [open_series(_SecondarySeries, path, None, None) for path in paths[1:]]
        join = Join(main, others, 0.0, LAST_FILE_S) if running else Join(main, others)
        if others and not any(series.live for series in (main, *others)):
            with suppress(*[DataError] * follow):  # a first iteration may be yet to come
                join.list_outputs(paths, layout, follow)
        while (found := join.poll()) or not join.is_over():
            yield found and _merged(*found, others, selection.draw)
        report.lost = main.reader.state() is StreamState.PRODUCER_LOST
        report.missed += int(main.reader.stats().get("gaps", 0))


def each_frame(iterations: Generator[Iteration | None]) -> Iterator[Frame | Dropped]:
    """Yield the frames of iterations one by one, and wait while there is none."""
    with closing(iterations):
        for iteration in iterations:
            if iteration is None:
                time.sleep(POLL_S)
            else:
                yield from iteration.frames_with_data()


# ---------------------------------------------------------------- paths


def is_live(path: Path) -> bool:
    """Return whether a path names an SST stream."""
    return not _is_run_folder(path) and detect_contact_engine(str(path)) == "sst"


def find_recordings(path: Path) -> list[list[Path]]:
    """Return the series at a path, as [main series, *secondary series] per restart generation.

    Raises:
        ConfigError: The path is neither a series nor the folder of a run that recorded its stream.
    """
    if not _is_run_folder(path):
        if not series_exists(path, detect_engine(path)):
            raise ConfigError(
                f"{path}: there is no such recording. Pass an archive from `billow record`, an "
                "openPMD series, or the folder of a run that recorded its stream."
            )
        return [[path]]
    folder = path / "recording"
    mains = [file for file in folder.glob("*.zarr") if re.fullmatch(r"epoch-\d+", file.stem)]
    if not mains:
        raise ConfigError(
            f"{path}: this run did not record its stream. Run it with source.record=true, or "
            "generate data with `billow simulate CONFIG --out new.bp5 seed=...`."
        )
    mains.sort(key=lambda file: int(file.stem.removeprefix("epoch-")))
    return [[main, *sorted(folder.glob(f"{main.stem}-*.zarr"))] for main in mains]


def find_generations(paths: Sequence[Path], *, live: bool = False) -> list[list[Path]]:
    """Return the `paths` of `read_iterations` for each restart generation of one simulation.

    Args:
        paths: A series or a run folder, followed by any that add records to it.
        live: Whether to accept SST streams, which need not exist yet. Nor need the files beside
            a live main stream.
    """

    def find(path: Path) -> list[list[Path]]:
        may_appear = live and (is_live(path) or is_live(paths[0]))
        return [[path]] if may_appear and not _is_run_folder(path) else find_recordings(path)

    first, *others = map(find, paths)
    added = [generations[0][0] for generations in others]
    return [[*generation, *added] for generation in first]


def _is_run_folder(path: Path) -> bool:
    return (path / "journal").is_dir()


def _open_reader(
    path: Path,
    name: str,
    engine: str | None,
    layout: SourceLayout | None,
    wait_s: float | None,
    *,
    running: bool,
) -> Any:
    if wait_s is None:
        engine = engine or detect_engine(path)
        return streams.open_reader(engine, path, name=name, layout=layout, follow=False)
    return streams.open_reader(
        engine or detect_contact_engine(str(path)),
        path,
        name=name,
        layout=layout,
        deadline_s=wait_s,
        lost_s=max(wait_s, LOST_S),
        idle_s=math.inf if running and not is_live(path) else None,
        apart=True,
        admission="unlimited",
    )


class _Series(PolledInput[Any]):
    """An open series, whose outputs are `Iteration`s."""

    def __init__(
        self, reader: Any, selection: Selection, report: ReadReport, *, live: bool, follow: bool
    ) -> None:
        super().__init__(window=(MAX_LEAD - 1) * live, live=live)
        self.reader = reader
        self._selection = selection
        self._intervals = OutputIntervals(selection.chain)
        self._report = report
        self._follow = follow

    def state(self) -> StreamState:
        return StreamState(self.reader.state())

    def poll(self, writer_at: float) -> tuple[int, Any] | None:
        if self._follow and isinstance(self.reader, StepReader):
            self.reader.note_writer_at(writer_at)
        began = time.monotonic()
        try:
            if (arrival := self.reader.poll()) is not None:
                self._report.records.update(arrival.offers())
                return arrival.iteration, self._copy(arrival)
        except (IterationSkipped, StreamBroken) as e:
            if isinstance(e, StreamBroken) and not self._follow:
                raise  # no writer can have died, so the file is damaged
            log.warning("Skipping an unreadable output: %s", e)
            self._report.missed += 1
        if writer_at < math.inf or self.live or self.reader.stats()["quiet_s"] > LAST_FILE_S:
            self.empty_at = began  # the last file may still grow
        return None

    def _copy(self, arrival: Any) -> Iteration | SecondaryOutput:
        has_followers = bool(self.reader.stats().get("following"))
        return replace(self._selection.copy(arrival, self._intervals), has_followers=has_followers)


class _SecondarySeries(_Series):
    """One whose outputs stay undivided until the main series gives their boxes."""

    @cached_property
    def _warnings(self) -> StreamWarnings:
        return StreamWarnings(self.reader.name)

    def _copy(self, arrival: Any) -> SecondaryOutput:
        try:
            self._intervals.note(arrival)
            held = SecondaryOutput(arrival, self._selection.chain, self._intervals.latest)
            return held.copy(self.reader.name, self._warnings)
        except DataError as e:
            raise IterationSkipped(f"iteration {arrival.iteration}: {e}") from e
        finally:
            arrival.release()


def _merged(
    main: Iteration,
    matches: Sequence[SecondaryOutput | None],
    others: list[_Series],
    draw: Draw | None,
) -> Iteration:
    added: list[Frame | Dropped] = []
    for match, other in zip(matches, others, strict=True):
        if match is not None:
            added += match.read(main.whole, main.boxes, draw)
        elif other.outputs or (not other.is_over if other.unread is None else other.unread):
            main = replace(main, delayed=True)
    return replace(main, frames=merge_iteration(main.frames, added))
