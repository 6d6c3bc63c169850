"""How a stream that somebody else writes is reached."""

from __future__ import annotations

from pathlib import Path

from workflow.streams.contact import Contact, read_contact
from workflow.streams.series_files import series_exists


class StreamEndpoint:
    """In one epoch after the other."""

    def __init__(self, path: str, engine: str) -> None:
        self.path, self.engine = path, engine
        self.live = engine == "sst"
        self.found: Contact | None = None  # of this epoch
        self._before: Contact | None = None  # of the writer that was lost

    def look(self) -> tuple[Contact | None, str]:
        """The contact of a live writer, or a file; None and why not, in words."""
        if not self.live:
            there = series_exists(Path(self.path), self.engine)
            return (Contact(path=self.path), "") if there else (None, "there is no such file yet")
        found, why = read_contact(self.path)
        if found is not None and found == self._before:
            return None, "its contact file is that of the writer that was lost"
        self.found = found or self.found
        return found, why

    def again(self) -> None:
        """For the next epoch."""
        self._before, self.found = self.found or self._before, None
