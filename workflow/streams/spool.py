"""Iterations that wait on disk, in order: a row of short zarr archives, each removed when drained.

An archive keeps its beginning for as long as it is there, and costs more to begin than to go on
with: so each holds some iterations, and the disk holds at most so many more than those that wait.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Sequence
from pathlib import Path

from workflow.errors import DataError, StreamError
from workflow.protocols import StreamReader
from workflow.streams.archive.reader import ArchiveReader
from workflow.streams.archive.writer import ArchiveWriter
from workflow.streams.backpressure import IN_AN_ARCHIVE
from workflow.types import Frame, Series

PARAMETERS = {"compression": "none"}  # it is read once, and soon


class Spool:
    """Frames put on disk and taken back, bit-equal, oldest first; two threads may share it."""

    def __init__(self, folder: Path, series: Series) -> None:
        self._folder, self._series = folder, series
        self._put = self._taken = 0  # iterations
        self._lock = threading.Lock()  # one thread at a time opens, writes or reads
        self._writer: ArchiveWriter | None = None
        self._reader: StreamReader | None = None
        shutil.rmtree(folder, ignore_errors=True)  # of an earlier life: nobody waits for it
        folder.mkdir(parents=True)

    def put(self, frames: Sequence[Frame]) -> Path:
        """Write one iteration behind all others; returns the archive that it is in."""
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
        """Read the oldest back; an archive is gone from the disk with its last iteration."""
        with self._lock:
            place = self._archive(self._taken)
            if self._reader is None:
                self._reader = ArchiveReader(
                    place, name="spool", silence_s=30.0, deadline_s=1.0, lost_s=300.0, follow=True
                )
            arrival = self._reader.poll()
            if arrival is None:
                raise DataError(f"spill: {place} was to hold an iteration, and holds none.")
            frames = tuple(arrival.read(arrival.boxes, arrival.offers()))
            arrival.release()
            self._taken += 1
            if self._taken % IN_AN_ARCHIVE == 0:
                self._reader.close()
                self._reader = None
                shutil.rmtree(place, ignore_errors=True)
        whole = [frame for frame in frames if isinstance(frame, Frame)]
        if len(whole) < len(frames):
            raise DataError(f"spill: {place} lost a box.")
        return tuple(whole)

    def close(self) -> None:
        """Remove what is left."""
        with self._lock:
            if self._writer is not None:
                self._writer.close()
            if self._reader is not None:
                self._reader.close()
            shutil.rmtree(self._folder, ignore_errors=True)

    def _archive(self, iteration: int) -> Path:
        return self._folder / f"{iteration // IN_AN_ARCHIVE:06d}"
