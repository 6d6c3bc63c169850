"""Keep the newest telemetry of a run in numbered JSON Lines files of bounded total size."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import orjson

from workflow.errors import DataError

Snapshot = dict[str, Any]

FOLDER = "telemetry"  # in the run folder
FORMAT = 1
SEGMENTS = 8


def _segments(run: Path) -> list[Path]:
    return sorted((run / FOLDER).glob("[0-9]" * 8 + ".jsonl"))


class TelemetryWriter:
    """Appends snapshots, and deletes the oldest files to stay within `max_bytes`."""

    def __init__(self, run: Path, *, max_bytes: int) -> None:
        self._run, self._segment_bytes = run, max_bytes // SEGMENTS
        self._number = max((int(file.stem) for file in _segments(run)), default=0)
        self._size = self._segment_bytes  # a resumed run starts a new file

    def write(self, snapshot: Snapshot) -> None:
        """Append a snapshot. Raises OSError."""
        line = orjson.dumps({"format": FORMAT, **snapshot}) + b"\n"
        if self._size + len(line) > self._segment_bytes:
            (self._run / FOLDER).mkdir(exist_ok=True)
            self._number, self._size = self._number + 1, 0
            for file in _segments(self._run)[: 1 - SEGMENTS]:
                file.unlink()
        with (self._run / FOLDER / f"{self._number:08d}.jsonl").open("ab") as out:
            self._size += out.write(line)


class TelemetryReader:
    """Reads the snapshots of a live or finished run. `damaged` counts unreadable lines."""

    def __init__(self, run: Path) -> None:
        self._run, self._name, self._offset = run, "", 0
        self.damaged = 0

    def read(self) -> Iterator[Snapshot]:
        """Yield the snapshots that were not read yet. Raises DataError for a newer format."""
        for file in (file for file in _segments(self._run) if file.name >= self._name):
            if file.name != self._name:
                self._name, self._offset = file.name, 0
            try:
                with file.open("rb") as source:
                    source.seek(self._offset)
                    lines = source.read().split(b"\n")[:-1]
            except FileNotFoundError:
                continue
            for line in lines:
                self._offset += len(line) + 1
                try:
                    snapshot = orjson.loads(line)
                    version = snapshot.pop("format")
                except ValueError, KeyError, TypeError, AttributeError:
                    self.damaged += 1
                    continue
                if version != FORMAT:
                    raise DataError(f"{file} has telemetry format {version}. Upgrade Billow.")
                yield snapshot
