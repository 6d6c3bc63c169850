"""Manage the recorders of a run with `source.record: true`.

    RUNFOLDER/recording/epoch-1.zarr             one per restart generation of the source
    RUNFOLDER/recording/epoch-1-radiation.zarr   and one per live secondary stream

A recorder is an additional reader of the stream. It runs in the driver if the producer does, and
otherwise in a subprocess (`recorder_main`). If it fails, the run continues and reports the failure
in the journal and the summary.
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

from workflow import streams
from workflow.config.source import secondary_engine
from workflow.data.types import Frame, StreamState
from workflow.driver.planning.plan import Plan
from workflow.driver.source.recorder_main import archive_path, journal_path
from workflow.driver.source.sources import Source
from workflow.errors import BillowError, DataError
from workflow.runtime.supervise import RecorderProcess
from workflow.state.journal import Journal, read_journal
from workflow.streams.readers.copier import MISSING
from workflow.streams.sst.contact import Contact, contact_name
from workflow.streams.sst.presence import RECORDER, ReaderPhase, ReaderStatusFile
from workflow.system.processes import is_suspended

log = logging.getLogger(__name__)
ABOUT_LOSS = {"kind": "lost recorder"}  # `extra` of a warning

RESTART_S = 1.0  # restart interval for a recorder that dies before the stream begins
POLL_S = 0.05  # polling interval for a recorder's progress
LINE_BYTES = 4096  # upper bound on the length of a recorder's journal line
LOST = "recorder_lost"  # final state of a recording, besides the stream states and "stopped"


class Recorders(Protocol):
    """The recorders of one stream, across all restart generations of a run."""

    @property
    def pid(self) -> int | None:
        """Process ID of the newest recorder, or None if there is no process."""
        ...

    def watch(self, source: Source, contact: Contact | None, *, begun: bool) -> None:
        """Start or supervise the recorder. Called on every pass of the main loop.

        Args:
            source: The source of the run.
            contact: Connection details of the stream, or None while they are unknown.
            begun: Whether a reader has seen an iteration of this restart generation.
        """
        ...

    def finish(self, seen: int | None) -> None:
        """Record up to iteration `seen`, or to the end if it is None, then disconnect."""
        ...

    def summary(self) -> list[dict[str, Any]]:
        """Return the `archive_stats` of each restart generation."""
        ...


def make_recorders(
    plan: Plan, folder: Path, journal: Journal, *, inline: bool
) -> dict[str, Recorders]:
    """Create the configured recorders for the main stream (key "") and live secondary streams."""
    source = plan.config.source
    if not source.record:
        return {}
    if inline and plan.producer is not None:
        return {"": InlineRecorders(plan, folder)}
    live = [
        name for name, p in source.joined_streams.items() if secondary_engine("sst", p) == "sst"
    ]
    silent_s = plan.config.transforms.timeout_s
    return {
        name: SubprocessRecorders(folder, journal, name, silent_s=silent_s) for name in ["", *live]
    }


class SubprocessRecorders:
    """Starts one recorder process per restart generation, once its stream is reachable.

    The producer waits for the recorder as it does for transform actors, so the first iteration is
    recorded. A recorder that dies before then is replaced. After that it is not, because an archive
    can have only one writer.

    Args:
        folder: The run folder.
        journal: The run's journal.
        secondary: The name of the secondary stream to record, or "" for the main stream.
        silent_s: How long a recorder may be suspended, or make no progress at the end.
    """

    def __init__(self, folder: Path, journal: Journal, secondary: str, *, silent_s: float) -> None:
        self._folder = folder
        self._journal = journal
        self._silent_s = silent_s
        self._secondary = secondary
        self._processes: dict[int, RecorderProcess] = {}
        self._contact = ""  # its text
        self._lost: dict[int, str] = {}  # restart generation -> reason
        self._running_at = self._started_at = 0.0  # time.monotonic()

    @property
    def pid(self) -> int | None:
        return self._processes[max(self._processes)].pid if self._processes else None

    def watch(self, source: Source, contact: Contact | None, *, begun: bool) -> None:
        """Start a recorder for a new restart generation, or supervise the current one."""
        epoch = source.epoch
        now = time.monotonic()
        if contact is None:
            return
        if epoch not in self._processes or (contact.text != self._contact and not begun):
            self._start(epoch, contact)
        process = self._processes[epoch]
        if process.pid is None or not is_suspended(process.pid):
            self._running_at = now
        elif now - self._running_at > self._silent_s:  # it blocks the simulation
            log.warning("Killing the recorder, which has been suspended for %g s.", self._silent_s)
            process.kill()
            process.wait_gone(1.0)
        if why := process.how_it_ended():
            self._lose(epoch, why)
            if not begun and now - self._started_at > RESTART_S:
                self._start(epoch, contact)

    def _start(self, epoch: int, contact: Contact) -> None:
        if epoch in self._processes:
            self._processes[epoch].kill()
            self._processes[epoch].wait_gone(1.0)
        self._contact = contact.text
        self._started_at = time.monotonic()
        self._lost.pop(epoch, None)
        process = self._processes[epoch] = RecorderProcess(self._folder, self._secondary)
        process.start(epoch, contact.path, contact.wanted)
        if contact.wanted is not None:  # the `Writer` then waits for it, before it serves the run
            status = ReaderStatusFile.of(contact_name(contact.path), RECORDER, pid=process.pid)
            status.write(ReaderPhase.COMING)

    def _lose(self, epoch: int, why: str) -> None:
        if epoch not in self._lost:
            self._lost[epoch] = why
            self._journal.write("recorder/lost", epoch=epoch, partner=self._secondary, why=why)
            log.warning("The recorder failed; the run continues: %s", why, extra=ABOUT_LOSS)

    def finish(self, seen: int | None) -> None:
        for epoch, process in self._processes.items():
            last = -1
            progress_at = time.monotonic()
            while process.exit_code() is None and time.monotonic() - progress_at < self._silent_s:
                newest = last_recorded(journal_path(self._folder, epoch, self._secondary))
                if seen is not None and newest >= seen:
                    break
                if newest != last:
                    last = newest
                    progress_at = time.monotonic()
                process.wait_gone(POLL_S)
            process.stop()
            if why := process.how_it_ended():
                self._lose(epoch, why)

    def summary(self) -> list[dict[str, Any]]:
        archives = []
        for epoch in self._processes:
            stats = archive_stats(self._folder, epoch, self._secondary)
            if epoch in self._lost:
                stats |= {"end": LOST, "why": self._lost[epoch]}
            archives.append(stats)
        return archives


class InlineRecorders:
    """Records the in-memory stream of an inline run from the main loop."""

    pid = None

    def __init__(self, plan: Plan, folder: Path) -> None:
        assert plan.producer is not None
        self._folder = folder
        self._journal = Journal(journal_path(folder, 1, ""), source="recorder")
        self._producer = plan.producer
        self._reader: Any = None
        self._end = ""

    def watch(self, source: Source, contact: Contact | None, *, begun: bool) -> None:
        """Connect to the stream if necessary, then record all available iterations."""
        if self._reader is None and contact is not None:
            series = self._producer.series()  # a generator has none before its first output
            self._writer = streams.open_writer("zarr", archive_path(self._folder, 1, ""), series)
            self._reader = source.make_reader()("recorder", contact)
        if self._reader is not None and not self._end:
            self._record_available()

    def _record_available(self) -> None:
        try:
            while (arrival := self._reader.poll()) is not None:
                frames = arrival.read(arrival.boxes, arrival.offers())
                arrival.release()
                if not all(isinstance(frame, Frame) for frame in frames):
                    raise DataError(f"iteration {arrival.iteration} cannot be read completely")
                self._writer.put(frames)
                stats = self._writer.stats()
                self._journal.write("recorder/iteration", step=arrival.iteration, **stats)
        except BillowError as e:
            log.warning("The recorder failed; the run continues: %s", e, extra=ABOUT_LOSS)
            self._close(LOST, str(e))

    def finish(self, seen: int | None) -> None:
        if self._reader is not None and not self._end:
            self._record_available()
        if self._reader is not None and not self._end:
            state = self._reader.state()
            self._close("stopped" if state is StreamState.RUNNING else state.value)
        self._journal.close()

    def _close(self, end: str, why: str = "") -> None:
        self._end = end
        self._reader.close()
        if end in ("ended", "stopped"):
            self._writer.close()
        else:
            self._writer.abandon()
        event = "recorder/lost" if why else "recorder/end"
        self._journal.write(event, value=end, why=why, **self._writer.stats())

    def summary(self) -> list[dict[str, Any]]:
        return [archive_stats(self._folder, 1, "")]


def last_recorded(journal: Path) -> int:
    """Return the last iteration in a recorder's journal, or -1 if there is none."""
    try:
        with journal.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - LINE_BYTES))
            line = file.read().rpartition(b"\n")[0].rpartition(b"\n")[2]
            return int(json.loads(line)["last_iteration"])
    except OSError, ValueError, KeyError:
        return -1


def archive_stats(folder: Path, epoch: int, secondary: str) -> dict[str, Any]:
    """Return an archive's path, counters and final state from its recorder's journal."""
    last: Mapping[str, Any] = {}
    journal = journal_path(folder, epoch, secondary)
    if journal.exists():
        for event in read_journal(journal):
            if "iterations" in event:
                last = event
    names = ("iterations", "bytes", "bytes_on_disk", *MISSING)
    return {
        "archive": str(archive_path(folder, epoch, secondary).relative_to(folder)),
        **{name: int(last.get(name, 0)) for name in names},
        "end": last.get("value", LOST),
        "why": last.get("why", ""),
    }
