"""Read HDF5 and JSON recordings in a helper process; see `workflow.streams.hdf5`.

An unusable file or iteration makes `poll` raise IterationSkipped, even if it crashes the helper,
and the next `poll` continues. The final state is PRODUCER_LOST instead of ENDED if nothing was
readable, or if an unknown number of iterations is missing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from workflow.errors import DataError, IterationSkipped
from workflow.streams.file_queue import FileQueue, is_closed, is_locked
from workflow.streams.hdf5.client import FileClient
from workflow.streams.hdf5.contents import ApiContents, Skipped
from workflow.streams.held import require_released
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.step import Span, StreamWarnings, read_software
from workflow.streams.status import OVER
from workflow.types import Array, StreamState

log = logging.getLogger(__name__)


class ApiStep:
    """The `StreamStep` of the iteration that is open in the helper process."""

    def __init__(self, client: FileClient, contents: ApiContents) -> None:
        self._client = client
        self._contents = contents
        self.bytes_read = 0

    def variables(self) -> Collection[str]:
        return self._contents.variables.keys()

    def attributes(self) -> Collection[str]:
        return self._contents.attributes.keys()

    def attribute(self, name: str) -> Any:
        return self._contents.attributes.get(name)

    def shape(self, variable: str) -> tuple[int, ...]:
        return self._contents.variables[variable]

    def itemsize(self, variable: str) -> int:
        return self._contents.itemsizes[variable]

    def spans(self, variable: str) -> list[Span]:
        return self._client.spans(variable)

    def writers(self, variable: str) -> list[int]:
        return []

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        if missing := [name for name, _ in wanted if name not in self._contents.variables]:
            raise DataError(f"missing: {missing[0]}")
        arrays = self._client.fetch(wanted) if wanted else []
        self.bytes_read += sum(a.nbytes for a in arrays)
        return arrays


class ApiReader:
    """A `StreamReader` for HDF5 and JSON that holds one iteration at a time.

    See `open_reader` for the arguments.
    """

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
        self.name = name
        self._client, self._notices = FileClient(), StreamWarnings(name)
        self._files = FileQueue(Path(path), engine, idle_s=idle_s, clock=clock)
        self._files.wait_for_first(name, deadline_s)
        self._silence_s, self._clock, self._news_at = silence_s, clock, clock()
        self._follows = idle_s is not None
        self._unclosed = self._file_is_empty = False  # of the last file that was opened
        self._file: Path | None = None
        self._step: ApiStep | None = None
        self._held: Iteration | None = None
        self._state = StreamState.RUNNING
        self._damaged = False
        self._stats = dict.fromkeys(("iterations", "bytes_read", "gaps"), 0.0)
        self._stats["last_iteration"] = -1.0

    def poll(self) -> Iteration | None:
        """Return the next iteration, or None. After a DataError, polling can continue."""
        require_released(self.name, self._held)
        while self._state not in OVER:
            if self._file is None and not self._next_file():
                return None
            with self._skipping_file_on_error():
                contents = self._client.next()
            if contents is None:
                file, self._file = self._file, None
                if self._file_is_empty and self._files.is_series:
                    raise IterationSkipped(f"{file} contains no iteration.")
                continue
            self._file_is_empty = False
            self._state, self._news_at = StreamState.RUNNING, self._clock()
            if isinstance(contents, Skipped):
                raise IterationSkipped(f"{self._file}: {contents.reason}.")
            for words in contents.warnings:
                self._notices.say(words, words, iteration=contents.number)
            try:
                self._step = ApiStep(self._client, contents)
                self._held = Iteration(
                    self._step,
                    stream=self.name,
                    number=contents.number,
                    base=contents.base,
                    hosts=contents.hosts,
                    on_release=self._released,
                    notices=self._notices,
                    fresh=True,
                )
            except Exception as e:  # includes unforeseen malformed data
                self._released()
                raise IterationSkipped(
                    f"{self._file}: iteration {contents.number} is not valid openPMD: {e}"
                ) from e
            self._stats["iterations"] += 1
            self._stats["last_iteration"] = float(contents.number)
            return self._held
        return None

    def _next_file(self) -> bool:
        file = self._files.next()
        if file is None:
            if self._files.over:
                self._state = self._final_state()
                self._client.close()
            elif self._clock() - self._news_at > self._silence_s:
                self._state = StreamState.STALLED
            return False
        if is_locked(file):
            self._unclosed = True
            advice = "Raise source.idle_timeout_s" if self._follows else "Set source.follow=true"
            raise IterationSkipped(f"{file} is still open for writing. {advice} to wait for it.")
        self._file, self._file_is_empty, self._unclosed = file, True, not is_closed(file)
        with self._skipping_file_on_error():
            self._client.open(file, unclosed=self._unclosed)
        return True

    def _final_state(self) -> StreamState:
        if self._files.is_series:
            lost = self._follows and self._unclosed
        else:
            lost = self._damaged or self._unclosed
        ended = self._stats["iterations"] and not lost
        return StreamState.ENDED if ended else StreamState.PRODUCER_LOST

    @contextmanager
    def _skipping_file_on_error(self) -> Iterator[None]:
        try:
            yield
        except DataError as e:
            file, self._file, self._damaged = self._file, None, True
            raise IterationSkipped(
                f"stream '{self.name}': {file} cannot be read: {e}. Check that it "
                "is a complete openPMD file."
            ) from e

    def _released(self) -> None:
        step, self._held, self._step = self._step, None, None
        if step is not None:
            self._stats["bytes_read"] += step.bytes_read
            try:
                self._client.release()
            except DataError as e:
                log.warning("%s: %s: %s", self.name, self._file, e)
                self._file, self._damaged = None, True

    def software(self) -> tuple[str, str]:
        """Return the name and version of the software that wrote the held iteration."""
        return read_software(self._step, self.name)

    def state(self) -> StreamState:
        """Return the state as of the last poll."""
        return self._state

    def close(self) -> None:
        """Release any held iteration and close the reader."""
        if self._held is not None:
            self._held.release()
        self._client.close()

    def stats(self) -> Mapping[str, float]:
        """Return iterations, bytes_read, gaps (always 0) and last_iteration (-1 if none)."""
        now = 0 if self._step is None else self._step.bytes_read
        return {**self._stats, "bytes_read": self._stats["bytes_read"] + now}
