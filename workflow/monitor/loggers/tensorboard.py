"""The logger for TensorBoard."""

from __future__ import annotations

import io
import os
import shlex
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workflow.monitor.loggers.tracker import Tracker

FOLDER = "tensorboard"  # in the run folder
PREFIX = "events.out.tfevents"


@dataclass(kw_only=True)
class TensorBoard(Tracker):
    """Writes event files to `tensorboard/` in the run folder. Requires the `tensorboard` extra."""

    LIBRARY = "tensorboard"

    def start(self, config: Mapping[str, Any], run_id: str) -> None:
        folder = self.run_folder / FOLDER
        self.is_empty = not any(folder.glob(f"{PREFIX}.*"))
        self._file = EventFile(folder)
        self.location = shlex.join(["tensorboard", "--logdir", str(folder)])

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        values = [{"tag": name, "simple_value": value} for name, value in metrics.items()]
        self._file.add_summary(values, step=step, t=self._time())

    def log_image(self, step: int, name: str, path: Path) -> None:
        self._file.add_image(name, path.read_bytes(), step=step, t=self._time())

    def flush(self) -> None:
        self._file.flush()


class EventFile:
    """A new event file in a folder. Events are kept until a `flush` succeeds.

    This uses TensorBoard's `RecordWriter`, because its `EventFileWriter` does not recover from a
    full disk. The file has no version event, so that a repeated step replaces the earlier points
    of its own curve, and of no other.
    """

    def __init__(self, folder: Path) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder / f"{PREFIX}.{time.time():.6f}.{os.getpid()}"
        self._written_bytes = 0
        self._buffer = io.BytesIO()
        self._records, self._event = RecordWriter(self._buffer), Event

    def add_summary(self, values: list[dict[str, Any]], *, step: int, t: float) -> None:
        """Add the fields of `Summary.Value` messages, for one step at Unix time `t`."""
        event = self._event(wall_time=t, step=step, summary={"value": values})
        self._records.write(event.SerializeToString())

    def add_image(self, tag: str, png: bytes, *, step: int, t: float) -> None:
        """Add the content of a PNG file."""
        self.add_summary([{"tag": tag, "image": {"encoded_image_string": png}}], step=step, t=t)

    def flush(self) -> None:
        """Append the buffered events to the file. Raises OSError if that fails."""
        if records := self._buffer.getvalue():
            with self._path.open("ab") as file:
                if file.tell() > self._written_bytes:  # the rest of a failed write
                    file.truncate(self._written_bytes)
                file.write(records)
            self._written_bytes += len(records)
            self._buffer.truncate(self._buffer.seek(0))
