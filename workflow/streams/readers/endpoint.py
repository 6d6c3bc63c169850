"""Locate a stream written by an external producer."""

from __future__ import annotations

from pathlib import Path

from workflow.streams.files.queue import existing_files
from workflow.streams.sst.contact import Contact, read_contact, resolve_stream


class StreamEndpoint:
    """Tracks a stream's contact information across producer restarts."""

    def __init__(self, path: str, engine: str) -> None:
        path = str(Path(path).absolute())  # actors have other working directories
        self.path, self.engine = str(resolve_stream(path)) if engine == "sst" else path, engine
        self.live = engine == "sst"
        self.found: Contact | None = None  # in the current restart generation
        self._before: Contact | None = None  # of the writer that was lost

    def look(self) -> tuple[Contact | None, str]:
        """Return (contact, "") for a live writer or existing file, otherwise (None, reason)."""
        if not self.live:
            there = existing_files(Path(self.path), self.engine)
            return (Contact(path=self.path), "") if there else (None, "there is no such file yet")
        found, why = read_contact(self.path)
        if found is not None and found == self._before:
            return None, "its contact file still belongs to the writer that was lost"
        self.found = found or self.found
        return found, why

    def again(self) -> None:
        """Start the next restart generation, ignoring the previous writer's contact."""
        self._before, self.found = self.found or self._before, None
