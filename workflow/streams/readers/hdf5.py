"""Read HDF5 and JSON recordings in a helper process; see `workflow.streams.hdf5`.

An unusable file or iteration makes `poll` raise IterationSkipped, even if it crashes the helper,
and the next `poll` continues. The final state is PRODUCER_LOST instead of ENDED if nothing was
readable, or if an unknown number of iterations is missing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from workflow.data.types import Array
from workflow.errors import DataError, IterationSkipped
from workflow.streams.files.queue import FileQueue, is_closed, is_locked
from workflow.streams.hdf5.client import FileClient
from workflow.streams.hdf5.contents import ApiContents, Skipped
from workflow.streams.openpmd.step import ListedStep, Span
from workflow.streams.readers.step_reader import NextStep, StepReader

log = logging.getLogger(__name__)


class ApiStep(ListedStep):
    """The `StreamStep` of the iteration that is open in the helper process."""

    def __init__(self, client: FileClient, contents: ApiContents) -> None:
        self._client = client
        self._contents = contents
        self._attributes = contents.attributes
        self.bytes_read = 0

    def variables(self) -> Collection[str]:
        return self._contents.variables.keys()

    def shape(self, variable: str) -> tuple[int, ...]:
        return self._contents.variables[variable]

    def itemsize(self, variable: str) -> int:
        return self._contents.itemsizes[variable]

    def spans(self, variable: str) -> list[Span]:
        return self._client.spans(variable)

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        if missing := [name for name, _ in wanted if name not in self._contents.variables]:
            raise DataError(f"missing: {missing[0]}")
        arrays = self._client.fetch(wanted) if wanted else []
        self.bytes_read += sum(a.nbytes for a in arrays)
        return arrays


class ApiReader(StepReader):
    """The reader of HDF5 and JSON. See `open_reader` for the arguments."""

    def __init__(
        self,
        engine: str,
        path: Path | str,
        *,
        name: str,
        deadline_s: float,
        silence_s: float = 30.0,
        idle_s: float | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(name, silence_s=silence_s, clock=clock)
        self._client = FileClient()
        self._files = FileQueue(Path(path), engine, idle_s=idle_s, clock=clock)
        self._files.wait_for_first(name, deadline_s)
        self._follows = idle_s is not None
        self._file: Path | None = None  # None between two files
        self._file_is_empty = False  # this and the next are of the last file that was opened
        self._unclosed = False
        self._damaged = False  # whether any file could not be read to its end

    def note_writer_at(self, iteration: float) -> None:
        self._files.writer_at = iteration

    def _next_step(self) -> NextStep | None:
        contents = self._next_contents()
        if contents is None:
            return None
        self._file_is_empty = False
        if isinstance(contents, Skipped):
            self._note_progress()
            raise IterationSkipped(f"{self._file}: {contents.reason}.")
        for message in contents.warnings:
            self._warnings.warn(message, message, iteration=contents.number)
        step = ApiStep(self._client, contents)
        self._count_bytes_of(step)
        return NextStep(step=step, number=contents.number, base=contents.base, hosts=contents.hosts)

    def _next_contents(self) -> ApiContents | Skipped | None:
        """Open the next iteration, in the next file if this one has no more."""
        while self._file is not None or self._open_next_file():
            with self._skipping_file_on_error():
                contents = self._client.next()
            if contents is not None:
                return contents
            file = self._file
            self._file = None
            if self._file_is_empty and self._files.is_series:
                raise IterationSkipped(f"{file} contains no iteration.")
        return None

    def _open_next_file(self) -> bool:
        """Open the next file and return True, or update the state if there is none."""
        file = self._files.next()
        if file is None:
            if self._files.over:
                self._end(complete=self._has_read_any and not self._is_truncated())
                self._client.close()
            else:
                self._note_quiet()
            return False
        self._follows_restart |= self._files.is_leftover
        if is_locked(file):
            self._unclosed = True
            advice = "Raise source.idle_timeout_s" if self._follows else "Set source.follow=true"
            raise IterationSkipped(f"{file} is still open for writing. {advice} to wait for it.")
        self._file = file
        self._file_is_empty = True
        self._unclosed = not is_closed(file)
        with self._skipping_file_on_error():
            self._client.open(file, unclosed=self._unclosed)
        return True

    def _is_truncated(self) -> bool:
        """Return whether an unknown number of iterations is missing at the end."""
        if self._files.is_series:
            return self._follows and self._unclosed
        return self._damaged or self._unclosed

    @contextmanager
    def _skipping_file_on_error(self) -> Iterator[None]:
        try:
            yield
        except DataError as e:
            file = self._leave_damaged_file()
            raise IterationSkipped(
                f"stream '{self.name}': {file} cannot be read: {e}. Check that it "
                "is a complete openPMD file."
            ) from e

    def _leave_damaged_file(self) -> Path | None:
        file = self._file
        self._file = None
        self._damaged = True
        return file

    def _place(self) -> str:
        return str(self._file)

    def _release_step(self) -> None:
        try:
            self._client.release()
        except DataError as e:
            log.warning("%s: %s: %s", self.name, self._leave_damaged_file(), e)

    def _close_source(self) -> None:
        self._client.close()
