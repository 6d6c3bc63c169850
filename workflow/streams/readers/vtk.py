"""Read the files and cases of VTK's readers, finished or growing."""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from workflow.errors import ConfigError, DataError, IterationSkipped
from workflow.streams.files.libraries import openfoam_case
from workflow.streams.files.names import NUMBER, is_glob, names_give_order
from workflow.streams.layouts.numbering import Stamp
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.store import warn_once
from workflow.streams.readers.arrays import ArrayFileReader
from workflow.streams.vtk.purged import PurgedTimes
from workflow.streams.vtk.remote import RemoteFile, VtkStore, graph_cache

SLIPS = re.compile(rb"type\s+(slip|symmetry)")
SCANNED = 3  # outputs that show a file's records; the first one often lacks some


class VtkReader(ArrayFileReader):
    """The reader of the engine vtk. See `open_reader` for the arguments.

    A solver writes one output after the other. The newest output of a followed source is therefore
    held back until a later one appears, or nothing has changed for `idle_s`.
    """

    def __init__(self, engine: str, path: Path, layout: SourceLayout, **options: Any) -> None:
        super().__init__(engine, path, layout, **options)
        self._opened: RemoteFile | None = None
        self._waiting: deque[float | None] = deque()  # the times to read from that file
        self._taken = 0  # of its outputs
        self._taken_until = -math.inf  # the last of their times
        self._surplus = 0  # the file's outputs until then that were not taken
        self._graphs = graph_cache()
        case = openfoam_case(self._files.path)
        self._purged = PurgedTimes(case) if case and self._grows else None
        if case and any(SLIPS.search(file.read_bytes()) for file in case.glob("0/U")):
            how = "VTK gives the adjacent cell's velocity, including its normal component"
            warn_once("OpenFOAM", f"on slip and symmetry patches, {how}")

    def _arrange(self, pattern: Path, files: Sequence[Path]) -> list[Path]:
        return [*files] if self._layout.files == "trajectories" else in_order(pattern, files)

    def _skip(self, error: Exception) -> IterationSkipped:
        self._incomplete = self._follows
        names_file = str(openfoam_case(self._files.path) or self._files.path.parent) in str(error)
        return IterationSkipped(str(error) if names_file else f"{self._files.path}: {error}")

    def _load_time(self, time: float | None) -> None:
        file = self._opened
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

    def skip_alike(self) -> tuple[list[int], list[Stamp]]:
        """Move past the later outputs of a single file, which are taken to be regular."""
        if self._files.is_series or self._taken < SCANNED or self._latest is None:
            return [], []
        first, self._taken = self._taken, self._taken + len(self._waiting)
        self._waiting.clear()
        last = Stamp.of(self._latest)
        numbers = list(range(first, self._taken))
        return numbers, [
            replace(last, iteration=n, time_s=last.time_s + (n - last.iteration) * last.dt_s)
            for n in numbers
        ]

    def _refill(self) -> bool:
        if not self._waiting:
            return super()._refill()
        self._load_time(self._waiting.popleft())
        self._incomplete = False
        return True

    def _read_finished(self, file: Path) -> None:
        if self._files.is_series:
            self._taken, self._taken_until = 0, -math.inf
        self._queue(file, held_back=0)

    def _load_growing(self, file: Path) -> bool:
        try:
            self._queue(file, held_back=1)
        except DataError:  # it is being written; the last look reports what remains
            return False
        return bool(self._waiting)

    def _queue(self, path: Path, *, held_back: int) -> None:
        self._opened = RemoteFile(
            path, self._opened.decomposed if self._opened and self._taken else None
        )
        earlier = sum((t or 0.0) <= self._taken_until for t in self._opened.times)
        has_gone_back = (self._opened.times[-1] or 0.0) < self._taken_until < math.inf
        if self._grows and self._taken and (has_gone_back or earlier > self._taken):
            self._follows_restart |= has_gone_back or earlier - self._taken > self._surplus
            warn_once(
                str(path),
                f"the solver has gone back before the time {self._taken_until:g}, which was read. "
                "Its repeated outputs are skipped",
            )
        self._surplus = earlier - self._taken
        later: Sequence[float | None] = [
            t for t in self._opened.times if (t or 0.0) > self._taken_until
        ]
        if self._purged and None not in later:
            later = self._purged.completed(
                [t or 0.0 for t in self._opened.times], self._taken_until
            )
        self._waiting = deque(later[: len(later) - held_back])

    def _close_source(self) -> None:
        super()._close_source()
        self._waiting.clear()
        self._opened = None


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
