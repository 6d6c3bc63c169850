"""Start the process that keeps the snapshots of a long journal up to date."""

from __future__ import annotations

import time
from pathlib import Path

from workflow.state.journal import Journal

LONG_BYTES = 2**25  # a shorter journal is read in a few seconds
EVERY_S = 5.0


class CacheStarter:
    """Watches the length of the journal. Call `turn` from the run loop."""

    def __init__(self, folder: Path, journal: Journal) -> None:
        self._folder, self._journal = folder, journal
        self._due: float | None = time.monotonic() + EVERY_S

    def turn(self) -> None:
        """Start the process once the journal is long."""
        if self._due is None or time.monotonic() < self._due:
            return
        self._due = time.monotonic() + EVERY_S
        if self._journal.size() > LONG_BYTES:
            from workflow.monitor.page.server_main import (
                start_cache_updater,  # only long runs need it
            )

            self._due = None
            start_cache_updater(self._folder)
