"""Read HDF5, NetCDF, Zarr and .npy files, as one file or a series, finished or growing."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from workflow.errors import ConfigError, DataError, IterationSkipped
from workflow.state.file_times import ChangeWatch
from workflow.streams.files.names import is_glob
from workflow.streams.files.queue import FileQueue, fingerprint, is_closed, is_locked, rest_s
from workflow.streams.layouts.file_order import FileOrder
from workflow.streams.layouts.formats import MID_WRITE, is_blank, open_store
from workflow.streams.layouts.numbering import Stamp
from workflow.streams.layouts.sequence import OutputSequence
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.step import DeclaredStep
from workflow.streams.layouts.store import FileStore, warn_once
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.schema import BASE
from workflow.streams.readers.step_reader import NextStep, StepReader

MAX_NAMED = 8  # files in a warning
REOPEN_S = 0.25  # minimum interval between two looks at a growing file


class ArrayFileReader(StepReader):
    """The reader of arrays with a layout. See `open_reader` for the arguments.

    A writer extends its arrays before it fills them. The newest outputs of a followed file are
    therefore held back until it grows again, or stays unchanged for `idle_s`.
    """

    def __init__(
        self,
        engine: str,
        path: Path,
        layout: SourceLayout,
        *,
        name: str,
        deadline_s: float,
        validate_every: int = 2,
        silence_s: float = 30.0,
        idle_s: float | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(name, silence_s=silence_s, clock=clock)
        self._layout = layout
        self._order = FileOrder(layout)
        self._files = FileQueue(path, engine, idle_s=idle_s, clock=clock, arrange=self._arrange)
        self._files.wait_for_first(name, deadline_s)
        self._warn_of_unmatched()
        self._sequence = OutputSequence(layout, self._warnings, validate_every=validate_every)
        self._follows = idle_s is not None
        self._grows = self._follows and not self._files.is_series and not layout.has_trajectories
        self._seen = self._queued = 0  # outputs of a growing file
        self._glimpses: list[int] = []  # of those that were taken
        self._look_at = -math.inf  # when a growing file is examined next
        self._watch = ChangeWatch()
        self._file = path
        self._store: FileStore | None = None
        self._latest: Iteration | None = None  # the last one that was parsed
        self._incomplete = False  # whether the last file was unreadable or not closed

    def _arrange(self, pattern: Path, files: Sequence[Path]) -> list[Path]:
        return self._order(pattern, files)

    def _next_step(self) -> NextStep | None:
        try:
            while not self._sequence:
                if not self._refill():
                    return None
            if self._grows and self._store:
                self._glimpses.append(self._sequence.glimpse(0))
            step = self._sequence.next()
        except DataError as e:
            raise self._skip(e) from e
        return NextStep(step=step, number=step.stamp.iteration, base=BASE)

    def _parse(self, found: NextStep) -> Iteration:
        step = found.step
        assert isinstance(step, DeclaredStep)
        if not step.is_repeat or self._latest is None:
            self._latest = super()._parse(found)
            return self._latest
        iteration = self._latest.repeated(step, found.number, self._released)
        iteration.time_s = step.stamp.time_s
        iteration.dt_s = step.stamp.dt_s
        iteration.member = step.stamp.member
        iteration.parameters = step.parameters
        return iteration

    def _invalid(self, number: int, error: Exception) -> DataError:
        self._latest = None  # a repeat of this output must not get the structure of an earlier one
        return self._skip(error)

    def _skip(self, error: Exception) -> IterationSkipped:
        names_file = str(self._file) in str(error)
        return IterationSkipped(str(error) if names_file else f"{self._file}: {error}")

    def skip_alike(self) -> tuple[list[int], list[Stamp]]:
        """Move past the other outputs in the current arrays."""
        if self._sequence.layout.placeholders - {"trajectory"}:
            return [], []
        return self._sequence.skip()

    def _refill(self) -> bool:
        """Queue more outputs; return False and update the state if there are none now."""
        if (file := self._files.next()) is not None:
            self._follows_restart |= self._files.is_leftover
            self._read_finished(file)
            return True
        if self._files.over:
            self._close_store()
            self._warn_of_unmatched()
            truncated = self._incomplete and (self._follows or not self._files.is_series)
            self._end(complete=self._has_read_any and not truncated)
        elif self._grows and self._read_growing():
            return True
        else:
            self._note_quiet()
        return False

    def _warn_of_unmatched(self) -> None:
        if names := [file.name for file in self._files.unmatched()]:
            warn_once(
                str(self._files.path),
                f"{len(names)} similar file(s) do not match, and are not read: "
                f"{', '.join(names[:MAX_NAMED])}. If they belong to it, give a wider glob",
            )

    def _load_finished(self, file: Path) -> str:
        """Queue the outputs of a file. Return why a series can do without it, or ""."""
        in_series = self._files.is_series
        if in_series and is_blank(file):
            return "is empty"
        self._load(file)
        outputs = self._sequence.outputs
        if self._sequence or outputs.has_data():
            return "has no output" if in_series and not self._sequence else ""
        if in_series and not outputs.store.names():
            return "is empty"
        if is_glob(self._files.path) and (self._has_read_any or outputs.has_static()):
            return "has none of the layout's changing arrays"
        raise outputs.nothing_declared()

    def _read_finished(self, file: Path) -> None:
        was_incomplete, self._incomplete = self._incomplete, True
        if reason := self._load_finished(file):
            warn_once(str(file), f"the file {reason}, so it is skipped")
            self._incomplete = was_incomplete
            return
        self._incomplete = file.is_file() and (is_locked(file) or not is_closed(file))
        is_end = self._layout.files == "trajectories" or not self._files.has_more()
        if is_end and (count := self._sequence.drop_unwritten()):
            warn_once(str(file), f"{count} output(s) at the end were never written")
        self._note_rewrite()
        self._sequence.keep(self._queued, len(self._sequence))
        if self._incomplete:
            self._sequence.doubt_last()
            message = f"{file} was not closed, so it may lack its last outputs"
            self._warnings.warn(message, message)

    def _note_rewrite(self) -> None:
        """Read the outputs of a growing file again that a restarted solver has replaced."""
        unchanged = self._sequence.count_unchanged(self._glimpses)
        if unchanged < len(self._glimpses):
            self._sequence.go_back(unchanged)
            del self._glimpses[unchanged:]
            self._seen = self._queued = unchanged
            self._follows_restart = True

    def _read_growing(self) -> bool:
        now = self._clock()
        if now < self._look_at:
            return False
        file = self._files.path
        marks = fingerprint(file)
        self._look_at = now + max(REOPEN_S, rest_s(len(marks)))
        return self._watch.may_have_changed(marks) and self._load_growing(file)

    def _load_growing(self, file: Path) -> bool:
        try:
            self._load(file, growing=True)
            self._sequence.drop_unwritten()
            self._note_rewrite()
        except MID_WRITE:  # the last look reports what remains
            return False
        count = len(self._sequence)
        complete = self._seen if count > self._seen else self._queued
        self._sequence.keep(self._queued, complete)
        self._seen = max(count, self._seen)
        self._queued = complete
        return bool(self._sequence)

    def _load(self, file: Path, *, growing: bool = False) -> None:
        self._close_store()
        self._file = file
        self._store = open_store(file, growing=growing)
        self._count_bytes_of(self._store)
        is_series = self._files.is_series
        number = self._files.number if is_series and self._order.by_name else None
        try:
            self._sequence.load(self._store, alone=not is_series, number=number)
        except ConfigError as e:
            raise ConfigError(f"{file}: {e}") from e

    def _close_store(self) -> None:
        store = self._store
        self._store = None
        self._count_bytes_of(None)
        if store is not None:
            store.close()

    def _close_source(self) -> None:
        self._sequence.keep(0, 0)
        self._close_store()
