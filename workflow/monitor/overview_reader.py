"""Keep a run's overview up to date, starting from a snapshot instead of the journal's first line.

Every reader saves snapshots as it goes. The page's reader also keeps its charts in some of them.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path

from workflow.monitor.snapshot_folder import Charts, Snapshot, SnapshotFolder
from workflow.monitor.snapshots import SectionFormat
from workflow.monitor.terminal import LiveView
from workflow.state.journal import Event
from workflow.state.journal_reader import JournalTail

log = logging.getLogger(__name__)

EVERY_BYTES = 2**22  # of journal between snapshots
CHARTS_EVERY_BYTES = 2**25  # between those with charts, or the size of the last one if larger


class OverviewReader:
    """Follows a run's journal. After a rollback, its state is replaced by one without those events.

    If another run takes the place of this one, it starts again with that run.

    Args:
        folder: The run folder.
        known: Bytes of each journal file, by name, whose events `each` does not report as new.
        charts: The format of the page's state, if that is to be kept up to date as well.

    Attributes:
        overview: The state after the events read so far.
        charts: The page's state after those events, or None.
        view: The overview's counters as text.
        skipped_bytes: The part of the journal that `limit_backlog` has omitted.
    """

    def __init__(
        self,
        folder: Path,
        *,
        known: Mapping[str, int] | None = None,
        charts: SectionFormat[Charts] | None = None,
    ) -> None:
        self._folder = Path(folder)
        self._known = dict(known or {})
        self._snapshots = SnapshotFolder(self._folder, charts)
        self._tail = JournalTail(folder)
        self._loaded = False
        self._next_save = 0  # bytes of journal after which a snapshot is due
        self._charts_saved = 0  # bytes of journal that the last snapshot with charts covers
        self._charts_bytes = 0  # the size of that snapshot
        self.overview, self.charts = self._snapshots.empty()
        self.view = LiveView(folder)
        self.skipped_bytes = 0

    def read_bytes(self) -> int:
        """Return the bytes of journal that the state covers."""
        return self._tail.size()

    def unread_bytes(self) -> int:
        """Return the bytes of journal that remain to be read."""
        return self._tail.unread()

    def load(self) -> None:
        """Move to the newest usable snapshot, unless reading has begun."""
        if not self._loaded:
            self._reload()

    def read(self) -> list[str]:
        """Read to the end of the journal, and return the lines of new notable events."""
        return [note for _, note, new in self.each() if new and note is not None]

    def each(self) -> Iterator[tuple[Event, str | None, bool]]:
        """Read events; yield each with its line to display, if any, and whether it is new."""
        self._forget_replaced_run()
        while True:
            self.load()
            tail = self._tail
            take = (self.charts or self.overview).take
            for event in tail.each():
                yield event, take(event), not (self._known and tail.is_before(self._known))
                if not self._after_events():
                    break
            else:
                return

    def batches(self, size: int) -> Iterator[int]:
        """Read `size` events at a time, which is faster than `each`, and yield their number."""
        self._forget_replaced_run()
        while True:
            self.load()
            events = self._tail.each()
            take = (self.charts or self.overview).take
            while batch := list(islice(events, size)):
                for event in batch:
                    take(event)
                if not self._after_events():
                    break
                yield len(batch)
            else:
                return

    def limit_backlog(self, most_bytes: int) -> bool:
        """If more is unread, move to a newer snapshot or else to the end; return True if so.

        An iterator from `each` must then be discarded.
        """
        if not self._loaded:
            self._reload()
        elif self._tail.unread() > most_bytes:
            self._reload()
            if self._tail.unread() <= most_bytes:
                return True
        unread = self._tail.unread()
        if unread <= most_bytes:
            return False
        self.skipped_bytes = unread
        self._tail.skip()
        return True

    def save_charts(self) -> None:
        """Save a snapshot with the charts now, unless the last one is current."""
        if self._tail.size() > self._charts_saved and not self._tail.outdated:
            self._charts_saved = self._tail.size()
            self._charts_bytes = self._save(Snapshot(self.overview, self.charts))

    def _forget_replaced_run(self) -> None:
        if self._tail.is_replaced():
            self._tail, self._known, self._loaded = JournalTail(self._folder), {}, False

    def _reload(self) -> None:
        for name, offset in self._tail.offsets().items():
            self._known[name] = max(offset, self._known.get(name, 0))
        self._tail = JournalTail(self._folder)
        self.overview, self.charts = self._snapshots.load(self._tail) or self._snapshots.empty()
        self.view.tally = self.overview.tally
        self.skipped_bytes = 0
        self._charts_saved = self._tail.size()
        self._next_save = self._tail.size() + EVERY_BYTES
        self._loaded = True

    def _after_events(self) -> bool:
        """Save a snapshot if one is due. Return False if a rollback has invalidated the state."""
        if self.skipped_bytes:
            return True  # an incomplete state must not be saved
        if self._tail.outdated:
            self._loaded = False
            return False
        if self._tail.size() > self._next_save:
            self._save_periodically()
        return True

    def _save_periodically(self) -> None:
        self._next_save = self._tail.size() + EVERY_BYTES
        if self.charts is None:
            self._save(Snapshot(self.overview))
        elif self._tail.size() - self._charts_saved >= max(CHARTS_EVERY_BYTES, self._charts_bytes):
            self.save_charts()
        elif self._tail.unread() < CHARTS_EVERY_BYTES:  # or charts will soon supersede it
            self._save(Snapshot(self.overview))

    def _save(self, snapshot: Snapshot) -> int:
        """Save a snapshot if possible, and return its size in bytes."""
        try:
            if self._tail.is_replaced():  # it would pass for a snapshot of the new run
                return 0
            return self._snapshots.save(snapshot, self._tail)
        except OSError as e:  # a read-only folder or a full disk
            log.debug("%s: cannot save a snapshot: %s", self._folder, e)
            return 0


def read_overview(folder: Path, *, charts: SectionFormat[Charts] | None = None) -> OverviewReader:
    """Return a reader that has reached the end of a run's journal."""
    reader = OverviewReader(folder, charts=charts)
    for _ in reader.each():
        pass
    return reader
