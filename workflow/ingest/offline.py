"""Read a series and its secondary series in the calling process, joined by iteration.

`billow evaluate`, `infer` and `check` read through `read_iterations`. A run instead spreads this
work over actors; see `workflow.ingest.stream_join`.

A frame's stream name seeds the random draws of the transforms. The caller therefore chooses the
name, which must not depend on a path.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from workflow import streams
from workflow.errors import ConfigError, DataError, IterationSkipped, StreamBroken
from workflow.ingest import chain as chains
from workflow.ingest.intervals import OutputIntervals
from workflow.ingest.tiles import Tiles, tiled
from workflow.ingest.transform_actor import merge_iteration
from workflow.protocols import Arrival, Transform
from workflow.ranges import Draw
from workflow.streams.files.series import detect_contact_engine, detect_engine, series_exists
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.step import DeclaredStep
from workflow.streams.readers.copier import POLL_S
from workflow.streams.readers.step_reader import StepReader
from workflow.streams.status import OVER
from workflow.types import Box, Dropped, Frame, StreamState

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
        delayed: It waited for a sparser secondary stream, so it arrives in a burst.
        declared: The step that a layout has made, which knows the cells of a mesh.
    """

    number: int
    time_s: float
    boxes: Sequence[Box]
    frames: Sequence[Frame | Dropped]
    delayed: bool = False
    declared: DeclaredStep | None = None

    def frames_with_data(self) -> list[Frame | Dropped]:
        """Return the frames, except those that have none of the selected records."""
        return [frame for frame in self.frames if isinstance(frame, Dropped) or frame.arrays]


@dataclass(frozen=True)
class Selection:
    """What to copy from each iteration.

    Attributes:
        chain: The transforms, which determine the boxes and records.
        tiles: Replace the writer's boxes.
        max_boxes: Read only the first so many boxes.
        draw: Chooses the particles to read; by default all.
    """

    chain: Sequence[Transform]
    tiles: Tiles | None = None
    max_boxes: int | None = None
    draw: Draw | None = None

    def copy(self, arrival: Arrival, intervals: OutputIntervals | None = None) -> Iteration:
        """Copy the selected data of an open iteration, and release it."""
        intervals = intervals or OutputIntervals(())
        step = getattr(getattr(arrival, "contents", None), "step", None)
        try:
            intervals.note(arrival)
            arrival = tiled(arrival, self.tiles)
            boxes = [box for box in arrival.boxes if chains.selects_box(self.chain, box)]
            boxes = boxes[: self.max_boxes]
            records = chains.offered_records(self.chain, arrival.offers())
            frames = intervals.stamp(arrival.read(boxes, records, self.draw))
        finally:
            arrival.release()
        return Iteration(
            number=arrival.iteration,
            time_s=arrival.time_s,
            boxes=boxes,
            frames=frames,
            declared=step if isinstance(step, DeclaredStep) else None,
        )


@dataclass
class ReadReport:
    """What `read_iterations` has found so far.

    Attributes:
        records: The records that any of the series had.
        missed: Iterations that were unreadable, or that the producer's queue discarded.
        lost: Whether the last main series ended without being closed.
    """

    records: set[str] = field(default_factory=set)
    missed: int = 0
    lost: bool = False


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
            path: Path, engine: str | None = None, layout: SourceLayout | None = None
        ) -> _Series:
            reader = _open_reader(path, name, engine, layout, wait_s, running=running)
            stack.callback(reader.close)
            lead = MAX_LEAD if follow and is_live(path) else 1
            return _Series(reader, selection, report, lead=lead, follow=follow)

        main = open_series(paths[0], engine, layout)
        others = [open_series(path) for path in paths[1:]]
        numbers = _list_iterations(paths, layout, follow=follow) if others else None
        secondaries: list[_InOrder | _InAnyOrder]
        if numbers is None:
            secondaries = [_InOrder(series, main if running else None) for series in others]
        else:
            secondaries = [
                _InAnyOrder(series, unread=own, needed=numbers[0])
                for series, own in zip(others, numbers[1:], strict=True)
            ]
        yield from _join(main, secondaries)
        report.lost = main.reader.state() is StreamState.PRODUCER_LOST
        report.missed += int(main.reader.stats().get("gaps", 0))


def read_frames(
    paths: Sequence[Path],
    chain: Sequence[Transform],
    tiles: Tiles | None = None,
    layout: SourceLayout | None = None,
    *,
    name: str = "recording",
) -> Iterator[Frame | Dropped]:
    """Yield the joined frames of recordings one by one; see `read_iterations`."""
    return each_frame(read_iterations(paths, Selection(chain, tiles), name=name, layout=layout))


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
    )


def _list_iterations(
    paths: Sequence[Path], layout: SourceLayout | None, *, follow: bool
) -> list[set[int]] | None:
    """Return the iteration numbers of each series, or None if more may be written."""
    if follow and any(map(is_live, paths)):
        return None
    try:
        found = [streams.describe(paths[0], layout=layout), *map(streams.describe, paths[1:])]
    except DataError:
        if follow:  # its first iteration may be yet to come
            return None
        raise
    if follow and not all(series.finished for series in found):
        return None
    return [set(series.iterations) for series in found]


# ---------------------------------------------------------------- joining


class _Series:
    """An open series, and up to `lead` of its iterations that wait to be joined."""

    def __init__(
        self, reader: Any, selection: Selection, report: ReadReport, *, lead: int, follow: bool
    ) -> None:
        self.reader = reader
        self.waiting: deque[Iteration] = deque()
        self._selection = selection
        self._intervals = OutputIntervals(selection.chain)
        self._report = report
        self._lead = lead
        self._follow = follow

    def is_over(self) -> bool:
        return self.reader.state() in OVER

    def read_ahead(self) -> None:
        """Copy the next iteration to `waiting`, if it has arrived and there is room."""
        if len(self.waiting) >= self._lead:
            return
        try:
            arrival = self.reader.poll()
            if arrival is not None:
                self._report.records.update(arrival.offers())
                self.waiting.append(self._selection.copy(arrival, self._intervals))
        except (IterationSkipped, StreamBroken) as e:
            if isinstance(e, StreamBroken) and not self._follow:
                raise  # no writer can have died, so the file is damaged
            log.warning("Skipping an unreadable output: %s", e)
            self._report.missed += 1


class _InOrder:
    """A secondary series that is still being written. Its iteration numbers must increase.

    Files do not mark the end of their series, so they end with the `live_main` stream.
    """

    def __init__(self, series: _Series, live_main: _Series | None) -> None:
        self._series = series
        self._live_main = live_main
        self._main_ended_at = math.inf

    def _follow_main(self) -> None:
        main = self._live_main
        reader = self._series.reader
        if main is None or not isinstance(reader, StepReader):
            return
        if main.is_over():
            self._main_ended_at = min(self._main_ended_at, time.monotonic())
            reader.note_writer_at(math.inf)
        elif main.waiting:
            reader.note_writer_at(main.waiting[-1].number)

    def _is_over(self) -> bool:
        if time.monotonic() - self._main_ended_at > LAST_FILE_S:
            quiet_s: float = self._series.reader.stats()["quiet_s"]
            return quiet_s > LAST_FILE_S or self._series.is_over()
        return self._series.is_over()

    def advance(self, number: int | None) -> bool:
        """Read towards an iteration, if one is given; return whether `take` is final for it."""
        waiting = self._series.waiting
        self._follow_main()
        self._series.read_ahead()
        while number is not None and waiting and waiting[0].number < number:
            waiting.popleft()
        return bool(waiting) or self._is_over()

    def take(self, number: int) -> Iteration | None:
        """Return an iteration, or None if the series lacks it."""
        waiting = self._series.waiting
        return waiting[0] if waiting and waiting[0].number == number else None

    def has_more(self) -> bool:
        return bool(self._series.waiting)


class _InAnyOrder:
    """A secondary recording whose iterations are known. Only those that are `needed` are kept."""

    def __init__(self, series: _Series, *, unread: set[int], needed: set[int]) -> None:
        self._series = series
        self._unread = unread
        self._needed = needed
        self._copies: dict[int, Iteration] = {}

    def advance(self, number: int | None) -> bool:
        """See `_InOrder.advance`."""
        while number in self._unread and not self._series.is_over():
            self._series.read_ahead()
            if not self._series.waiting:
                return False
            copy = self._series.waiting.pop()
            self._unread.discard(copy.number)
            if copy.number in self._needed:
                self._copies[copy.number] = copy
        return True

    def take(self, number: int) -> Iteration | None:
        return self._copies.pop(number, None)

    def has_more(self) -> bool:
        return bool(self._unread or self._copies)


def _join(
    main: _Series, secondaries: Sequence[_InOrder | _InAnyOrder]
) -> Generator[Iteration | None]:
    """Poll every series in each round, because a simulation writes to its streams in turn."""
    while main.waiting or not main.is_over():
        main.read_ahead()
        number = main.waiting[0].number if main.waiting else None
        final = [secondary.advance(number) for secondary in secondaries]
        can_wait = len(main.waiting) < MAX_LEAD
        if number is None or (can_wait and not all(final)):
            yield None
            continue
        iteration = main.waiting.popleft()
        delayed = not all(final)
        added: list[Frame | Dropped] = []
        for secondary in secondaries:
            match = secondary.take(number)
            if match is not None:
                added += match.frames
            elif secondary.has_more():
                delayed = True
        yield replace(iteration, frames=merge_iteration(iteration.frames, added), delayed=delayed)
