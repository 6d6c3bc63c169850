"""The reader's end of an archive, finished or growing: an openPMD step per line of its log."""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from workflow.errors import DataError, StreamError, StreamTimeout
from workflow.streams.archive.array import StoredArray
from workflow.streams.archive.log import LOG, NOTE, LogEntry, LogReader
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.schema import RANK_TABLE, parse_rank_table
from workflow.streams.openpmd.step import (
    Span,
    StreamWarnings,
    copy_blocks,
    fill_unwritten,
    is_covered,
    list_iterations,
    read_software,
)
from workflow.streams.presence import WriterState, WriterStatusFile
from workflow.types import Array, StreamState

log = logging.getLogger(__name__)

PAUSE_S = 0.02  # between looks for an archive that is not there yet


class ArchiveStep:
    """One iteration; see `step.StreamStep`."""

    def __init__(self, root: Path, row: LogEntry, arrays: dict[str, StoredArray]) -> None:
        self._root, self._row, self._arrays = root, row, arrays
        self.bytes_read = 0

    def variables(self) -> Collection[str]:
        return self._row.arrays.keys() | self._row.tables.keys()

    def attributes(self) -> Collection[str]:
        return self._row.attributes.keys()

    def attribute(self, name: str) -> Any:
        return self._row.attributes.get(name)

    def shape(self, variable: str) -> tuple[int, ...]:
        table = self._row.tables.get(variable)
        return self._row.arrays[variable].shape if table is None else table.shape

    def itemsize(self, variable: str) -> int:
        table = self._row.tables.get(variable)
        return self._stored(variable).dtype.itemsize if table is None else table.itemsize

    def spans(self, variable: str) -> list[Span]:
        part = self._row.arrays.get(variable)
        if part is None:
            shape = self._row.tables[variable].shape
            return [((0,) * len(shape), shape)]
        return list(self._row.spans[part.spans])

    def writers(self, variable: str) -> list[int]:
        return []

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
        if name in self._row.tables:
            return np.array(self._row.tables[name][chosen])
        part, array = self._row.arrays[name], self._stored(name)
        if 0 in count:
            return np.zeros(count, array.dtype)
        plane = math.prod(part.shape[1:])
        flat = array.read(part.at + start[0] * plane, count[0] * plane)
        planes = flat.reshape(count[0], *part.shape[1:])
        found = planes if count[1:] == part.shape[1:] else planes[(slice(None), *chosen[1:])].copy()
        spans = self._row.spans[part.spans]
        if sum(math.prod(size) for _, size in spans) in (0, math.prod(part.shape)):
            return found
        if is_covered(start, count, spans):
            return found
        whole = fill_unwritten(name, count, found.dtype)  # an archive has zeros there
        copy_blocks(found, whole, start, spans)
        return whole

    def _stored(self, name: str) -> StoredArray:
        path = self._row.arrays[name].array
        if path not in self._arrays:
            self._arrays[path] = StoredArray(self._root, path)
        return self._arrays[path]


class ArchiveReader:
    """One consumer's end; see `StreamReader`. Holds one iteration at a time.

    A last line without its end, as a killed writer leaves it, is no iteration; it is said so.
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
        self.name, self._root = name, Path(path)
        self._silence_s, self._lost_s = silence_s, lost_s
        self._follow, self._clock = follow, clock
        self._note = WriterStatusFile(file=self._root / NOTE)
        self._log: LogReader | None = _wait_for(self._root, name=name, deadline_s=deadline_s)
        self._arrays: dict[str, StoredArray] = {}
        self._notices = StreamWarnings(name)
        self._state = StreamState.RUNNING
        self._quiet_since: float | None = None
        self._step: ArchiveStep | None = None
        self._held: Iteration | None = None
        self._stats = dict.fromkeys(("iterations", "bytes_read", "gaps"), 0.0)
        self._stats["last_iteration"] = -1.0
        self.written_s = math.nan  # [s] since 1970: when the iteration that is held was recorded

    def poll(self) -> Iteration | None:
        """The next iteration if one is there. Raises DataError where the log is damaged."""
        if self._held is not None:
            raise StreamError(
                f"{self.name}: iteration {self._held.iteration} is still held; release() it before "
                "the next poll()."
            )
        if self._log is None or self._state in (StreamState.ENDED, StreamState.PRODUCER_LOST):
            return None
        life = self._note.life()  # before the log: what was written until then is seen below
        row = self._log.next()
        if row is None:
            self._be_quiet(self._log, life)
            return None
        self._quiet_since, self._state = None, StreamState.RUNNING
        self._step = ArchiveStep(self._root, row, self._arrays)
        try:
            number, base = list_iterations(self._step, name=self.name)[0]
            self._held = Iteration(
                self._step,
                stream=self.name,
                number=number,
                base=base,
                hosts=_hosts(row),
                on_release=self._released,
                notices=self._notices,
                fresh=True,
            )
        except (ValueError, KeyError, TypeError, IndexError) as e:
            self._step = None
            raise DataError(
                f"{self.name}: iteration {row.iteration} is not laid out as openPMD asks: {e!r}"
            ) from e
        self.written_s = row.written_s
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(number)
        return self._held

    def _be_quiet(self, log_reader: LogReader, life: WriterState) -> None:
        """There is nothing new: the end, a lost writer, or just a silence."""
        now = self._clock()
        self._quiet_since = now if self._quiet_since is None else self._quiet_since
        quiet_s = now - self._quiet_since
        if life is WriterState.CLOSED and log_reader.lines < (whole := _iterations(self._root)):
            self._lose(f"its log was cut off: {log_reader.lines} of {whole} iterations", log_reader)
        elif life is WriterState.CLOSED:
            self._state = StreamState.ENDED
        elif life is WriterState.LOST:
            self._lose("its writer ended without a goodbye", log_reader)
        elif not self._follow:
            self._lose("its writer has not closed it", log_reader)
        elif quiet_s > self._silence_s:
            self._state = StreamState.STALLED
            if life is WriterState.UNKNOWN and (silent_s := self._note.silent_s()) > self._lost_s:
                self._lose(f"nothing was written to it for {silent_s:.0f} s", log_reader)

    def _lose(self, why: str, log_reader: LogReader) -> None:
        self._state = StreamState.PRODUCER_LOST
        torn = f"; {log_reader.torn} bytes of a torn line are ignored" if log_reader.torn else ""
        last = self._stats["last_iteration"]
        log.warning("%s: %s; the last whole iteration is %d%s", self.name, why, last, torn)

    def _released(self) -> None:
        if self._step is not None:
            self._stats["bytes_read"] += self._step.bytes_read
        self._held = self._step = None

    def software(self) -> tuple[str, str]:
        """Name and version of what wrote the iteration that is held."""
        return read_software(self._step, self.name)

    def state(self) -> StreamState:
        """After the last poll."""
        return self._state

    def close(self) -> None:
        """Leave; a held iteration is released."""
        if self._held is not None:
            self._held.release()
        if self._log is not None:
            self._log.close()
            self._log = None

    def stats(self) -> Mapping[str, float]:
        """iterations, bytes_read, gaps (always 0), last_iteration (-1: none), quiet_s."""
        quiet = 0.0 if self._quiet_since is None else self._clock() - self._quiet_since
        now = 0 if self._step is None else self._step.bytes_read
        return {**self._stats, "bytes_read": self._stats["bytes_read"] + now, "quiet_s": quiet}


def _iterations(root: Path) -> int:
    """How many iterations a closed archive has, as zarr knows it; 0 where it does not tell."""
    try:
        return int(json.loads((root / "iterations" / "zarr.json").read_text())["shape"][0])
    except (OSError, ValueError, KeyError, TypeError, IndexError):
        return 0


def _hosts(row: LogEntry) -> list[str]:
    table = row.tables.get(RANK_TABLE)
    return (
        []
        if table is None or table.ndim != 2
        else parse_rank_table(table.astype(np.int8, copy=False))
    )


def _wait_for(root: Path, *, name: str, deadline_s: float) -> LogReader:
    ends = time.monotonic() + deadline_s
    while not (root / LOG).is_file():
        if root.is_file() or (root / "md.idx").exists():
            raise DataError(
                f"stream '{name}': wanted an archive that Billow recorded, got {root}, which is "
                "none: it has no log of iterations in it."
            )
        if time.monotonic() > ends:
            raise StreamTimeout(
                f"stream '{name}': wanted an archive at {root} within {deadline_s} s, got none. "
                "Check the path, and that its writer has started."
            )
        time.sleep(PAUSE_S)
    return LogReader(root)
