"""Scalar event files, written with TensorBoard's own messages and record writer."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterable
from pathlib import Path


class ScalarFile:
    """One event file. Scalars are buffered until `flush`. Needs the `tensorboard` extra."""

    def __init__(self, folder: Path) -> None:
        from tensorboard.compat.proto import event_pb2
        from tensorboard.summary.writer.record_writer import RecordWriter

        self._event, self._writer = event_pb2.Event, RecordWriter
        folder.mkdir(parents=True, exist_ok=True)
        name = f"events.out.tfevents.{time.time_ns()}.{socket.gethostname()}.{os.getpid()}"
        self._path = folder / name
        self._events = [self._event(wall_time=time.time(), file_version="brain.Event:2")]
        self._path.touch()

    def add(self, numbers: Iterable[tuple[str, float]], *, step: int, t: float) -> None:
        """Add (tag, value) pairs for one step at Unix time `t`."""
        event = self._event(wall_time=t, step=step)
        for tag, value in numbers:
            event.summary.value.add(
                tag=tag.encode(errors="replace"),
                tensor={"dtype": "DT_FLOAT", "tensor_shape": {}, "float_val": [value]},
                metadata={
                    "plugin_data": {"plugin_name": "scalars"},
                    "data_class": "DATA_CLASS_SCALAR",
                },
            )
        self._events.append(event)

    def flush(self) -> None:
        """Append the buffered events to the file. Raises OSError if that fails."""
        events, self._events = self._events, []
        if events:
            with self._path.open("ab") as file:
                writer = self._writer(file)
                for event in events:
                    writer.write(event.SerializeToString())
