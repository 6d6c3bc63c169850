"""Read a finished or growing archive as one openPMD step per log line."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import numpy as np

from workflow.data.types import Array, StreamState
from workflow.errors import DataError, StreamTimeout
from workflow.streams.archive.array import StoredArray
from workflow.streams.archive.log import LOG, NOTE, LogEntry, LogReader
from workflow.streams.openpmd.schema import RANK_TABLE, parse_rank_table
from workflow.streams.openpmd.step import (
    ListedStep,
    Span,
    copy_blocks,
    fill_unwritten,
    is_covered,
    list_iterations,
)
from workflow.streams.readers.step_reader import NextStep, StepReader
from workflow.streams.sst.presence import WriterState, WriterStatusFile

PAUSE_S = 0.02  # polling interval while waiting for an archive


class ArchiveStep(ListedStep):
    """The `StreamStep` of one archived iteration."""

    def __init__(self, root: Path, entry: LogEntry, arrays: dict[str, StoredArray]) -> None:
        self._root, self._entry, self._arrays = root, entry, arrays
        self._attributes = entry.attributes
        self.bytes_read = 0

    def variables(self) -> Collection[str]:
        return self._entry.arrays.keys() | self._entry.tables.keys()

    def shape(self, variable: str) -> tuple[int, ...]:
        table = self._entry.tables.get(variable)
        return self._entry.arrays[variable].shape if table is None else table.shape

    def itemsize(self, variable: str) -> int:
        table = self._entry.tables.get(variable)
        return self._stored(variable).dtype.itemsize if table is None else table.itemsize

    def spans(self, variable: str) -> list[Span]:
        part = self._entry.arrays.get(variable)
        if part is None:
            shape = self._entry.tables[variable].shape
            return [((0,) * len(shape), shape)]
        return list(self._entry.spans[part.spans])

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        arrays = []
        for name, (start, count) in wanted:
            if name not in self.variables():
                raise DataError(f"missing: {name}")
            shape = self.shape(name)
            within = len(start) == len(count) == len(shape) and all(
                s >= 0 and n >= 0 and s + n <= size
                for s, n, size in zip(start, count, shape, strict=True)
            )
            if not within:
                raise DataError(f"{name}: {count} from {start} is not within its shape {shape}")
            arrays.append(self._fetch(name, tuple(start), tuple(count)))
        self.bytes_read += sum(array.nbytes for array in arrays)
        return arrays

    def _fetch(self, name: str, start: tuple[int, ...], count: tuple[int, ...]) -> Array:
        chosen = tuple(slice(s, s + n) for s, n in zip(start, count, strict=True))
        if name in self._entry.tables:
            return np.array(self._entry.tables[name][chosen])
        part, array = self._entry.arrays[name], self._stored(name)
        if 0 in count:
            return np.zeros(count, array.dtype)
        plane = math.prod(part.shape[1:])
        flat = array.read(part.at + start[0] * plane, count[0] * plane)
        planes = flat.reshape(count[0], *part.shape[1:])
        found = planes if count[1:] == part.shape[1:] else planes[(slice(None), *chosen[1:])].copy()
        spans = self._entry.spans[part.spans]
        if sum(math.prod(size) for _, size in spans) in (0, math.prod(part.shape)):
            return found
        if is_covered(start, count, spans):
            return found
        whole = fill_unwritten(name, count, found.dtype)  # an archive has zeros there
        copy_blocks(found, whole, start, spans)
        return whole

    def _stored(self, name: str) -> StoredArray:
        path = self._entry.arrays[name].array
        if path not in self._arrays:
            self._arrays[path] = StoredArray(self._root, path)
        return self._arrays[path]


class ArchiveReader(StepReader):
    """The reader of archives.

    A partial last log line, left by a killed writer, is ignored with a warning. See `open_reader`
    for the arguments.
    """

    def __init__(
        self,
        path: Path | str,
        *,
        name: str,
        silence_s: float,
        deadline_s: float,
        lost_s: float = 300.0,
        follow: bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(name, silence_s=silence_s, clock=clock)
        self._root = Path(path)
        self._lost_s = lost_s
        self._follow = follow
        self._status_file = WriterStatusFile(file=self._root / NOTE)
        self._log = _wait_for(self._root, name=name, deadline_s=deadline_s)
        self._arrays: dict[str, StoredArray] = {}

    def _next_step(self) -> NextStep | None:
        life = self._status_file.life()  # before reading the log, so that no final entry is missed
        entry = self._log.next()
        if entry is None:
            self._handle_idle(life)
            return None
        step = ArchiveStep(self._root, entry, self._arrays)
        try:
            number, base = list_iterations(step, name=self.name)[0]
            hosts = _hosts(entry)
        except (ValueError, KeyError, TypeError, IndexError) as e:
            self._note_progress()
            raise self._invalid(entry.iteration, e) from e
        self._count_bytes_of(step)
        self.written_s = entry.written_s
        return NextStep(step=step, number=number, base=base, hosts=hosts)

    def _handle_idle(self, life: WriterState) -> None:
        """Update the state when the log has no new entry."""
        self._note_quiet()
        if life is WriterState.CLOSED:
            written = _iterations(self._root)
            if self._log.lines < written:
                self._mark_lost(f"its log is truncated: {self._log.lines} of {written} iterations")
            else:
                self._end()
        elif life is WriterState.LOST:
            self._mark_lost("its writer exited without closing it")
        elif not self._follow:
            self._mark_lost("its writer has not closed it")
        elif life is WriterState.UNKNOWN and self._state is StreamState.STALLED:
            silent_s = self._status_file.silent_s()
            if silent_s > self._lost_s:
                self._mark_lost(f"nothing was written to it for {silent_s:.0f} s")

    def _mark_lost(self, reason: str) -> None:
        if self._log.torn:
            reason += f"; {self._log.torn} bytes of a partial line are ignored"
        super()._mark_lost(reason)

    def _close_source(self) -> None:
        self._log.close()


def _iterations(root: Path) -> int:
    """Return a closed archive's iteration count from zarr.json, or 0 if that is unreadable."""
    try:
        return int(json.loads((root / "iterations" / "zarr.json").read_text())["shape"][0])
    except OSError, ValueError, KeyError, TypeError, IndexError:
        return 0


def _hosts(entry: LogEntry) -> list[str]:
    table = entry.tables.get(RANK_TABLE)
    if table is None or table.ndim != 2:
        return []
    return parse_rank_table(table.astype(np.int8, copy=False))


def _wait_for(root: Path, *, name: str, deadline_s: float) -> LogReader:
    ends = time.monotonic() + deadline_s
    while not (root / LOG).is_file():
        if root.is_file() or (root / "md.idx").exists():
            raise DataError(
                f"stream '{name}': {root} is not an archive that Billow recorded: it has no "
                "iteration log."
            )
        if time.monotonic() > ends:
            raise StreamTimeout(
                f"stream '{name}': no archive appeared at {root} within {deadline_s:g} s. Check "
                "the path and that the writer has started."
            )
        time.sleep(PAUSE_S)
    return LogReader(root)
