"""Return a run folder to its state before a resume that was refused.

Some reasons to refuse appear only once the actors load the checkpoint. By then the run has set
checkpoints and recordings aside, replaced its config and appended to its journals.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from workflow.state.checkpoint import FOLDER, UNDONE, list_checkpoints

log = logging.getLogger(__name__)

WRITTEN = (  # by a starting run, as files or folders of files
    "config.yaml", "manifest.json", "summary.json", "page.*", "journal/*.jsonl", "journal/*.undone",
    "loggers", "logs", "snapshots", "stream", "telemetry", "tensorboard",
)  # fmt: skip
TAIL_BYTES = 2**16  # of a file that is appended to; a writer removes a truncated last line
WHOLE_BYTES = 2**24  # larger files that are replaced are caches


@dataclass(frozen=True)
class _Content:
    """The bytes of a file from `offset` to its end."""

    offset: int
    data: bytes

    @classmethod
    def of(cls, path: Path) -> _Content | None:
        with suppress(OSError):
            size = path.stat().st_size
            appended = path.suffix in (".jsonl", ".log", ".undone") or "tfevents" in path.name
            if path.is_file() and (appended or size <= WHOLE_BYTES):
                with path.open("rb") as file:
                    return cls(file.seek(max(0, size - TAIL_BYTES) if appended else 0), file.read())
        return None

    def restore(self, path: Path) -> None:
        if self.offset and (not path.exists() or path.stat().st_size < self.offset):
            return
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o666), "r+b") as file:
            file.seek(self.offset)
            if file.read(len(self.data) + 1) != self.data:
                file.seek(self.offset)
                file.write(self.data)
                file.truncate()


class FolderState:
    """Remembers what a resume changes before its first step. Hold the run's lock meanwhile."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._checkpoints = list_checkpoints(folder)
        self._recordings = {*folder.glob("recording*")}
        self._contents = {path: _Content.of(path) for path in self._written()}
        self._folders = [path for path in self._contents if path.is_dir()]

    def lacks_checkpoints(self) -> bool:
        """Return whether checkpoints were set aside since."""
        return not all(path.exists() for path in self._checkpoints)

    def restore(self) -> None:
        """Undo the changes, as far as the disk allows."""
        try:
            self._rename_back()
            for path in sorted({*self._written()} - self._contents.keys(), reverse=True):
                path.rmdir() if path.is_dir() and not path.is_symlink() else path.unlink()
            for path in self._folders:
                path.mkdir(parents=True, exist_ok=True)
            for path, content in self._contents.items():
                if content is not None:
                    content.restore(path)
        except OSError as e:
            log.error(
                "%s could not be returned to its state before the resume: %s", self._folder, e
            )

    def _written(self) -> Iterator[Path]:
        for path in (path for pattern in WRITTEN for path in self._folder.glob(pattern)):
            yield path
            yield from path.rglob("*") if path.is_dir() and not path.is_symlink() else ()

    def _rename_back(self) -> None:
        folder = self._folder
        for path in self._checkpoints:
            if not path.exists() and (undone := folder / FOLDER / f"{UNDONE}{path.name}").exists():
                undone.rename(path)
        for path in folder.glob("journal/producer-*.undone"):
            if (journal := path.with_suffix(".jsonl")) in self._contents and (
                path not in self._contents or not journal.exists()
            ):
                path.replace(journal)
        recording = folder / "recording"
        set_aside = {*folder.glob("recording-*")} - self._recordings
        if set_aside or recording not in self._recordings:  # then this one is the refused run's
            shutil.rmtree(recording, ignore_errors=True)
        for aside in set_aside:
            for journal in aside.glob("recorder-*.jsonl"):
                journal.replace(folder / "journal" / journal.name)
            aside.rename(recording)
