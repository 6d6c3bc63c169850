"""Save, find and prune the snapshots in a run's `snapshots/` folder.

`overview-N` holds the overview after N bytes of journal, and `charts-N` also the page's charts.
A rollback makes the newest snapshots useless, so older ones are kept too.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple, Protocol

from workflow.data.progressions import Progressions
from workflow.monitor import curve, lost_processes, remaining, run_stats, step_loss
from workflow.monitor.overview import RunOverview
from workflow.monitor.snapshots import OtherVersion, SectionFormat, read_header, write_header
from workflow.state import forgetting, ledger_entries
from workflow.state.journal import Event
from workflow.state.journal_reader import JournalTail
from workflow.system.files import replacing

log = logging.getLogger(__name__)

FOLDER = "snapshots"  # in the run folder
OVERVIEW = "overview-"
CHARTS = "charts-"
CHART_SNAPSHOTS = 3  # that are kept; each can take hundreds of MB
OVERVIEW_FORMAT = SectionFormat(
    RunOverview,
    (
        Progressions,
        curve.BoundedCurve,
        forgetting.ForgettingMatrix,
        forgetting.ForgettingRow,
        ledger_entries.ByteCounts,
        lost_processes.LostProcess,
        lost_processes.LostProcesses,
        step_loss.TrainingScale,
        remaining.TimeRemaining,
        run_stats.DigestTracker,
        run_stats.EnsembleProgress,
        run_stats.RunStats,
        run_stats.RunWarning,
        run_stats.WarningList,
    ),
)


class Charts(Protocol):
    """The page's state, which extends an overview and passes every event on to it."""

    overview: RunOverview

    def __init__(self, folder: Path) -> None: ...

    def take(self, event: Event) -> str | None:
        """Like `RunOverview.take`."""

    def withdraw(self, event: Event) -> None:
        """Like `RunOverview.withdraw`."""


class Snapshot(NamedTuple):
    """What a reader has made of a journal."""

    overview: RunOverview
    charts: Charts | None = None


class SnapshotFolder:
    """The snapshots of one run.

    Args:
        folder: The run folder.
        charts: The format of the charts. With it, only snapshots that have charts are loaded.
    """

    def __init__(self, folder: Path, charts: SectionFormat[Charts] | None = None) -> None:
        self._run_folder = folder
        self._folder = folder / FOLDER
        self._charts = charts
        self._unusable: set[Path] = set()

    def empty(self) -> Snapshot:
        """Return the state before the journal's first event."""
        if self._charts is None:
            return Snapshot(RunOverview())
        charts = self._charts.root(self._run_folder)
        return Snapshot(charts.overview, charts)

    def load(self, tail: JournalTail) -> Snapshot | None:
        """Return the newest usable snapshot, if any, and advance a new `tail` past it."""
        prefixes = (OVERVIEW, CHARTS) if self._charts is None else (CHARTS,)
        for _, file in self._files(*prefixes):
            if file in self._unusable:
                continue
            snapshot = self._try_reading(file, tail)
            if snapshot is not None:
                return snapshot
            self._unusable.add(file)
        return None

    def save(self, snapshot: Snapshot, tail: JournalTail) -> int:
        """Write a snapshot atomically, and delete those that are no longer needed.

        Returns:
            Its size in bytes.

        Raises:
            OSError: It cannot be written.
        """
        if self._folder.is_symlink():  # an untrusted folder may link to anywhere
            raise OSError(f"{self._folder} is a symbolic link")
        self._folder.mkdir(exist_ok=True)
        while self._unusable:
            self._unusable.pop().unlink(missing_ok=True)
        prefix = OVERVIEW if snapshot.charts is None else CHARTS
        size = self._write(self._folder / f"{prefix}{tail.size()}", snapshot, tail)
        for file in self._superfluous():
            with suppress(OSError):
                file.unlink()
        return size

    def _files(self, *prefixes: str) -> list[tuple[int, Path]]:
        """List (bytes of journal covered, file), newest first."""
        found = []
        for prefix in prefixes:
            for file in self._folder.glob(f"{prefix}*"):
                covered = file.name.removeprefix(prefix)
                if covered.isdecimal():
                    found.append((int(covered), file))
        return sorted(found, reverse=True)

    def _superfluous(self) -> list[Path]:
        """Select all but the newest charts, and overviews at distances that grow geometrically."""
        files = [file for _, file in self._files(CHARTS)[CHART_SNAPSHOTS:]]
        overviews = self._files(OVERVIEW)
        if not overviews:
            return files
        newest = last_kept = overviews[0][0]
        for (covered, file), (older, _) in pairwise(overviews[1:]):
            gap_without_it = last_kept - older
            if gap_without_it > newest - last_kept:
                last_kept = covered
            else:
                files.append(file)
        return files

    def _write(self, file: Path, snapshot: Snapshot, tail: JournalTail) -> int:
        with replacing(file) as new, new.open("xb") as out:
            write_header(out, tail)
            OVERVIEW_FORMAT.write(out, snapshot.overview)
            if self._charts is not None and snapshot.charts is not None:
                self._charts.write(out, snapshot.charts, _shared(snapshot.overview))
            return out.tell()

    def _try_reading(self, file: Path, tail: JournalTail) -> Snapshot | None:
        try:
            with file.open("rb") as data:
                position = read_header(data)
                overview = OVERVIEW_FORMAT.read(data, self._run_folder)
                charts = None
                if self._charts is not None:
                    charts = self._charts.read(data, self._run_folder, _shared(overview))
            if tail.go_on(position, (charts or overview).withdraw):
                return Snapshot(overview, charts)
        except FileNotFoundError, OtherVersion:
            pass
        except Exception as e:  # an untrusted file may contain anything
            log.warning("Ignoring the cache %s: %s", file, e)
        return None


def _shared(overview: RunOverview) -> list[object]:
    """Return the objects of the first section to which the charts refer."""
    return [overview, overview.tally]
