"""Read the files and cases of VTK's readers, finished or growing."""

from __future__ import annotations

import math
import re
import time
from collections import deque
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path

from workflow.errors import ConfigError, DataError, IterationSkipped
from workflow.streams.files.libraries import openfoam_case
from workflow.streams.files.names import NUMBER, is_glob, names_give_order
from workflow.streams.files.queue import FileQueue, fingerprint
from workflow.streams.layouts.sequence import OutputSequence
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.store import warn_once
from workflow.streams.openpmd.iteration import BASE
from workflow.streams.readers.arrays import REOPEN_S
from workflow.streams.readers.step_reader import NextStep, StepReader
from workflow.streams.vtk.purged import PurgedTimes
from workflow.streams.vtk.remote import RemoteFile, VtkStore, graph_cache

SCANNED = 3  # outputs that show a file's records; the first one often lacks some


class VtkReader(StepReader):
    """The reader of the engine vtk. See `open_reader` for the arguments.

    A solver writes one output after the other. The newest output of a followed source is therefore
    held back until a later one appears, or nothing has changed for `idle_s`.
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
        arrange = None if layout.files == "trajectories" else in_order
        self._files = FileQueue(path, engine, idle_s=idle_s, clock=clock, arrange=arrange)
        self._files.wait_for_first(name, deadline_s)
        self._sequence = OutputSequence(layout, self._warnings, validate_every=validate_every)
        self._follows = idle_s is not None
        self._grows = self._follows and not self._files.is_series
        self._file: RemoteFile | None = None
        self._waiting: deque[float | None] = deque()  # the times to read from that file
        self._taken = 0  # of its outputs
        self._taken_until = -math.inf  # the last of their times
        self._graphs = graph_cache()
        case = openfoam_case(self._files.path) if self._grows else None
        self._purged = case and PurgedTimes(case)
        self._checked_at = -math.inf  # when a growing file was last examined
        self._fingerprint: object = None  # that it had then
        self._last_failed = False

    def _next_step(self) -> NextStep | None:
        try:
            while not self._sequence:
                if self._waiting:
                    self._load(self._waiting.popleft())
                elif not self._refill():
                    return None
            step = self._sequence.next()
        except DataError as e:
            self._last_failed = True
            raise self._invalid(0, e) from e
        self._last_failed = False
        return NextStep(step=step, number=step.stamp.iteration, base=BASE)

    def _invalid(self, number: int, error: Exception) -> DataError:
        names_file = str(openfoam_case(self._files.path) or self._files.path.parent) in str(error)
        return IterationSkipped(str(error) if names_file else f"{self._files.path}: {error}")

    def _load(self, time: float | None) -> None:
        file = self._file
        assert file is not None
        is_first = not self._taken
        number = None if self._sequence.layout.has_trajectories else self._number(file)
        self._taken += 1
        self._taken_until = math.inf if time is None else time
        require = self._purged.require if self._purged and time else lambda time: None
        require(time or 0.0)
        try:
            store = VtkStore(file, time, self._graphs)
        finally:
            require(time or 0.0)  # VTK would have returned the bare mesh
        self._count_bytes_of(store)
        self._sequence.load(store, alone=False, new_file=is_first, number=number)
        if not self._sequence:
            if not is_first or len(file.times) == 1:
                raise self._sequence.outputs.nothing_declared()
            warn_once(str(file.path), "its first output lacks the layout's arrays, and is skipped")

    def _number(self, file: RemoteFile) -> int | None:
        """Return the number of the next output. Unreadable ones count, so that they leave a gap."""
        if not self._files.is_series:
            return self._taken
        return self._files.number if len(file.times) == 1 else None

    def skip_alike(self) -> list[int]:
        """Move past the later outputs of a single file, and return their iteration numbers."""
        if self._files.is_series or self._taken < SCANNED:
            return []
        first, self._taken = self._taken, self._taken + len(self._waiting)
        self._waiting.clear()
        return list(range(first, self._taken))

    def _refill(self) -> bool:
        """Queue more times; return False and update the state if there are none now."""
        if (path := self._files.next()) is not None:
            if self._files.is_series:
                self._taken, self._taken_until = 0, -math.inf
            self._queue(path, held_back=0)
            return True
        if self._files.over:
            truncated = self._last_failed and self._follows
            self._end(complete=self._has_read_any and not truncated)
        elif self._grows and self._read_growing():
            return True
        else:
            self._note_quiet()
        return False

    def _read_growing(self) -> bool:
        now = self._clock()
        if now - self._checked_at < REOPEN_S:
            return False
        self._checked_at = now
        before, self._fingerprint = self._fingerprint, fingerprint(self._files.path)
        if self._fingerprint == before:
            return False
        try:
            self._queue(self._files.path, held_back=1)
        except DataError:  # it is being written; the last look reports what remains
            return False
        return bool(self._waiting)

    def _queue(self, path: Path, *, held_back: int) -> None:
        self._file = RemoteFile(path, self._file.decomposed if self._file and self._taken else None)
        earlier = sum((t or 0.0) <= self._taken_until for t in self._file.times)
        has_gone_back = (self._file.times[-1] or 0.0) < self._taken_until < math.inf
        if self._grows and self._taken and (has_gone_back or earlier > self._taken):
            warn_once(
                str(path),
                f"the solver has gone back before the time {self._taken_until:g}, which was read. "
                "Its repeated outputs are skipped, and a time window may span both attempts",
            )
        later: Sequence[float | None] = [
            t for t in self._file.times if (t or 0.0) > self._taken_until
        ]
        if self._purged and None not in later:
            later = self._purged.completed([t or 0.0 for t in self._file.times], self._taken_until)
        self._waiting = deque(later[: len(later) - held_back])

    def _close_source(self) -> None:
        self._sequence.keep(0, 0)
        self._waiting.clear()
        self._count_bytes_of(None)
        self._file = None


def in_order(pattern: Path, files: Sequence[Path]) -> list[Path]:
    """Return files in the order of their names, which spares reading them for their times.

    Raises:
        ConfigError: The names have numbers that repeat or fall, as those of ranks do.
    """
    if is_glob(pattern) and not names_give_order(files):
        numbers = [[float(text) for text in re.findall(NUMBER, str(file))] for file in files]
        columns = (column for column in zip(*numbers, strict=False) if len(set(column)) > 1)
        rising = [all(a < b for a, b in pairwise(column)) for column in columns]
        if not rising or not all(rising):
            raise ConfigError(
                f"{pattern} is ambiguous: names such as {files[0].name} and {files[-1].name} give "
                "no order. Give the .pvd or .pvtu files that list them. If each file is a "
                "simulation of its own, set source.layout.files to trajectories."
            )
    return list(files)
