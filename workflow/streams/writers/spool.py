"""An on-disk queue of iterations, stored as short Zarr archives that are deleted once drained.

An archive cannot be trimmed, and creating one costs more than appending. Each therefore holds
`IN_AN_ARCHIVE` iterations, which also bounds the drained iterations that remain on disk.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from workflow.data.protocols import StreamReader
from workflow.data.types import Frame, Series
from workflow.errors import DataError, StreamError
from workflow.streams.backpressure import IN_AN_ARCHIVE
from workflow.streams.readers.archive import ArchiveReader
from workflow.streams.writers.archive import ArchiveWriter

PARAMETERS = {"compression": "none"}  # it is read once, and soon


class Spool:
    """A thread-safe, lossless FIFO queue of iterations, in a new subfolder of `folder`."""

    def __init__(self, folder: Path, series: Series) -> None:
        self._series = series
        self._put = self._taken = 0  # iterations
        self._lock = threading.Lock()  # one thread at a time opens, writes or reads
        self._writer: ArchiveWriter | None = None
        self._reader: StreamReader | None = None
        self._made_parent = not folder.exists()
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = Path(tempfile.mkdtemp(prefix="spool-", dir=folder))

    def put(self, frames: Sequence[Frame]) -> Path:
        """Append one iteration and return the path of its archive."""
        with self._lock:
            place = self._archive(self._put)
            try:
                if self._put % IN_AN_ARCHIVE == 0:
                    self._writer = ArchiveWriter(place, self._series, parameters=PARAMETERS)
                assert self._writer is not None
                self._writer.put(frames)
                self._put += 1
                if self._put % IN_AN_ARCHIVE == 0:
                    self._writer.close()
            except (OSError, StreamError) as e:
                raise StreamError(
                    f"spill: {place} cannot be written: {e}. Free some disk space, or lower "
                    "spill_mb."
                ) from e
            return place

    def take(self) -> tuple[Frame, ...]:
        """Return the oldest iteration, deleting its archive if that is now drained."""
        with self._lock:
            place = self._archive(self._taken)
            if self._reader is None:
                self._reader = ArchiveReader(
                    place, name="spool", silence_s=30.0, deadline_s=1.0, lost_s=300.0, follow=True
                )
            arrival = self._reader.poll()
            if arrival is None:
                raise DataError(f"spill: an iteration is missing from {place}.")
            frames = tuple(arrival.read(arrival.boxes, arrival.offers()))
            arrival.release()
            self._taken += 1
            if self._taken % IN_AN_ARCHIVE == 0:
                self._reader.close()
                self._reader = None
                shutil.rmtree(place, ignore_errors=True)
        whole = [frame for frame in frames if isinstance(frame, Frame)]
        if len(whole) < len(frames):
            raise DataError(f"spill: a box cannot be read back from {place}.")
        return tuple(whole)

    def close(self) -> None:
        """Delete the spool and any remaining iterations."""
        with self._lock:
            if self._writer is not None:
                self._writer.close()
            if self._reader is not None:
                self._reader.close()
            shutil.rmtree(self._folder, ignore_errors=True)
            if self._made_parent:
                with suppress(OSError):  # something else was put there
                    self._folder.parent.rmdir()

    def _archive(self, iteration: int) -> Path:
        return self._folder / f"{iteration // IN_AN_ARCHIVE:06d}"
