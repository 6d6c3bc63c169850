"""Order the files of a series by the time of their first output."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from itertools import groupby, pairwise
from pathlib import Path
from typing import Literal

from workflow.errors import ConfigError
from workflow.state.file_times import ChangeWatch
from workflow.streams.files.names import family_glob, is_glob, names_give_order
from workflow.streams.files.queue import fingerprint
from workflow.streams.layouts.formats import MID_WRITE, is_blank, open_store
from workflow.streams.layouts.outputs import Output, Outputs
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.store import Store

SAMPLED = 128  # files that show whether the numbers of a long series follow its times

Start = float | Literal["empty", "unusable"]


def _only_store(file: Path) -> Generator[Store]:
    with closing(open_store(file)) as store:
        yield store


class FileOrder:
    """The `arrange` of a `FileQueue`. Files keep the order of their names if they have no times.

    Args:
        stores_of: Opens a file, or its ADIOS2 steps. It yields nothing if it cannot yet.

    Attributes:
        by_name: The numbers in the names increase with the time, so they can serve as steps.
    """

    def __init__(
        self, layout: SourceLayout, stores_of: Callable[[Path], Generator[Store]] = _only_store
    ) -> None:
        self._stores_of = stores_of
        self._layout = layout
        self._starts: dict[Path, Start] = {}
        self._watches: dict[Path, ChangeWatch] = defaultdict(ChangeWatch)
        self._date = ""
        self.by_name = True

    def __call__(self, pattern: Path, files: Sequence[Path]) -> list[Path]:
        """Return the files that can be placed, in order.

        Raises:
            ConfigError: A glob matches more than one series, or nothing gives their order.
        """
        layout, numbered = self._layout, not is_glob(pattern)
        if layout.files == "trajectories":
            return list(files)
        if not (layout.time or layout.step or layout.placeholders & {"step", "time"}):
            if not numbered and not names_give_order(files):
                raise ConfigError(
                    f"{pattern} is ambiguous: the data has no time, and names such as "
                    f"{files[0].name} and {files[-1].name} give no order. Name the time in "
                    "source.layout, or give a pattern with %T for the number of the output."
                )
            return list(files)
        files = [file for file in files if not is_blank(file)]
        if numbered and self.by_name:
            sampled = files[:: 1 + len(files) // SAMPLED]
            times = list(self._times(sampled).values())
            has_restarted = len(set(times)) < len(times)
            if has_restarted or times == sorted(times):
                empty = {file for file in sampled if self._starts[file] == "empty"}
                return [file for file in files if file not in empty]
        self.by_name = False
        starts = self._times(files)
        ordered = sorted(starts, key=starts.__getitem__)
        if not numbered:
            _check_one_series(pattern, {f: starts[f] for f in ordered if starts[f] > -math.inf})
        return ordered

    def _times(self, files: Sequence[Path]) -> dict[Path, float]:
        starts = {file: self._start(file) for file in files}
        return {file: start for file, start in starts.items() if not isinstance(start, str)}

    def _start(self, file: Path) -> Start:
        if self._watches[file].may_have_changed(fingerprint(file)):
            start: Start = "unusable"
            with suppress(*MID_WRITE), closing(self._stores_of(file)) as stores:
                if (store := next(stores, None)) is not None:
                    start = self._first_time(Outputs(store, self._layout))
            self._starts[file] = start
        return self._starts[file]

    def _first_time(self, outputs: Outputs) -> Start:
        if not outputs.has_data():  # later files may need its static arrays
            return -math.inf if outputs.has_static() else "unusable"
        segment = next((segment for segment in outputs.segments() if segment.times), None)
        if segment is None:
            return "empty"
        output = Output(outputs, segment, segment.times[0])
        time_s = output.time_s()
        if time_s is None:
            step = output.step()
            return -math.inf if step is None else step
        self._date = self._date or output.date()
        return time_s + output.seconds_after(self._date)


def _check_one_series(pattern: Path, starts: dict[Path, float]) -> None:
    for one, other in pairwise(starts):
        if starts[one] == starts[other]:
            raise ConfigError(
                f"{pattern} is ambiguous: {one} and {other} start at the same time. Give a glob "
                "that matches one series. If each file is a simulation of its own, set "
                "source.layout.files to trajectories."
            )
    families = [family_glob(file).name for file in starts]
    large = {name for name, count in Counter(families).items() if count > max(2, len(starts) / 5)}
    turns = [name for name, _ in groupby(name for name in families if name in large)]
    if len(turns) > len(large):
        raise ConfigError(
            f"{pattern} is ambiguous: {' and '.join(sorted(large))} cover the same period. Give "
            "one of them."
        )
