"""What keeps a run's stream as archives, seen from the run: `source.record: true`.

    RUNFOLDER/recording/epoch-1.zarr             one for every epoch of the source
    RUNFOLDER/recording/epoch-1-radiation.zarr   and of each live partner

A recorder is one more reader of the stream. A run in one thread does its work itself; else it is a
process of its own (workflow/driver/recorder_main.py). In both cases a recorder that fails is told,
in the journal and in the summary, and the run goes on.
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
from workflow.driver.plan import Plan
from workflow.driver.recorder_main import archive_path, journal_path
from workflow.driver.source_schema import secondary_engine
from workflow.driver.sources import Source
from workflow.errors import BillowError, DataError
from workflow.runtime.supervise import RecorderProcess
from workflow.state.journal import Journal, read_journal
from workflow.streams.contact import Contact
from workflow.streams.copier import MISSING
from workflow.types import Frame, StreamState
from workflow.utils.processes import is_suspended

log = logging.getLogger(__name__)

AGAIN_S = 1.0  # between two starts of a recorder that dies before the stream begins
LOOK_S = 0.05  # between two looks how far it is
LINE_BYTES = 4096  # more than a line of its journal has
LOST = "recorder_lost"  # an end of a recording, beside those of streams and "stopped"


class Recorders(Protocol):
    """The recorders of one stream, in all epochs of a run."""

    @property
    def pid(self) -> int | None:
        """Of the newest, where it is a process."""
        ...

    def watch(self, source: Source, contact: Contact | None, *, begun: bool) -> None:
        """Called in every turn; `begun`: somebody has seen an iteration of this epoch."""
        ...

    def finish(self, seen: int | None) -> None:
        """Record up to the iteration `seen`, None: to the stream's end; then leave it."""
        ...

    def summary(self) -> list[dict[str, Any]]:
        """Of every epoch: archive, iterations, bytes_on_disk, gaps, ..., end, why."""
        ...


def make_recorders(
    plan: Plan, folder: Path, journal: Journal, *, inline: bool
) -> dict[str, Recorders]:
    """What the config asks for: of the main stream (""), and of partners that are no files."""
    source = plan.config.source
    if not source.record:
        return {}
    if inline and plan.producer is not None:
        return {"": InlineRecorders(plan, folder)}
    live = [name for name, p in source.partners.items() if secondary_engine("sst", p) == "sst"]
    silent_s = plan.config.transforms.silent_s
    return {
        name: SubprocessRecorders(folder, journal, name, silent_s=silent_s) for name in ["", *live]
    }


class SubprocessRecorders:
    """A process for each epoch, started when its stream can be reached.

    The producer waits for it as for the transforms: so it gets the first iteration, and is replaced
    when it dies before that. Later it is not, for an archive has one writer.
    """

    def __init__(self, folder: Path, journal: Journal, partner: str, *, silent_s: float) -> None:
        self._folder, self._journal, self._silent_s = folder, journal, silent_s
        self._partner = partner
        self._processes: dict[int, RecorderProcess] = {}
        self._contact: Contact | None = None
        self._lost: dict[int, str] = {}  # epoch -> why
        self._moved_at = self._started_at = 0.0  # time.monotonic()

    @property
    def pid(self) -> int | None:
        return self._processes[max(self._processes)].pid if self._processes else None

    def watch(self, source: Source, contact: Contact | None, *, begun: bool) -> None:
        """Start the recorder of a new epoch; look after the one that there is."""
        epoch, now = source.epoch, time.monotonic()
        if contact is None:
            return
        if epoch not in self._processes or (contact != self._contact and not begun):
            self._start(epoch, contact)
        process = self._processes[epoch]
        if process.pid is None or not is_suspended(process.pid):
            self._moved_at = now
        elif now - self._moved_at > self._silent_s:  # it holds up the simulation
            log.warning("the recorder stood still for %g s and is taken down", self._silent_s)
            process.kill()
            process.wait_gone(1.0)
        if why := process.how_it_ended():
            self._lose(epoch, why)
            if not begun and now - self._started_at > AGAIN_S:
                self._start(epoch, contact)

    def _start(self, epoch: int, contact: Contact) -> None:
        if epoch in self._processes:
            self._processes[epoch].kill()
            self._processes[epoch].wait_gone(1.0)
        self._contact, self._started_at = contact, time.monotonic()
        self._lost.pop(epoch, None)
        self._processes[epoch] = RecorderProcess(self._folder, self._partner)
        self._processes[epoch].start(epoch, contact.path)

    def _lose(self, epoch: int, why: str) -> None:
        if epoch not in self._lost:
            self._lost[epoch] = why
            self._journal.write("recorder/lost", epoch=epoch, partner=self._partner, why=why)
            log.warning("the recorder is lost, and the run goes on: %s", why)

    def finish(self, seen: int | None) -> None:
        for epoch, process in self._processes.items():
            last, moved_at = -1, time.monotonic()
            while process.exit_code() is None and time.monotonic() - moved_at < self._silent_s:
                newest = last_recorded(journal_path(self._folder, epoch, self._partner))
                if seen is not None and newest >= seen:
                    break
                if newest != last:
                    last, moved_at = newest, time.monotonic()
                process.wait_gone(LOOK_S)
            process.stop()
            if why := process.how_it_ended():
                self._lose(epoch, why)

    def summary(self) -> list[dict[str, Any]]:
        return [
            archive_stats(self._folder, epoch, self._partner)
            | ({"end": LOST, "why": self._lost[epoch]} if epoch in self._lost else {})
            for epoch in self._processes
        ]


class InlineRecorders:
    """For a run in one thread: a reader of its stream in memory, served in every turn."""

    pid = None

    def __init__(self, plan: Plan, folder: Path) -> None:
        assert plan.producer is not None
        self._folder = folder
        self._journal = Journal(journal_path(folder, 1, ""), source="recorder")
        archive = archive_path(folder, 1, "")
        self._writer = streams.open_writer("zarr", archive, plan.producer.series())
        self._reader: Any = None
        self._end = ""

    def watch(self, source: Source, contact: Contact | None, *, begun: bool) -> None:
        """Join the stream, then keep all that has come."""
        if self._reader is None and contact is not None:
            self._reader = source.make_reader()("recorder", contact)
        if self._reader is not None and not self._end:
            self._keep()

    def _keep(self) -> None:
        try:
            while (arrival := self._reader.poll()) is not None:
                frames = arrival.read(arrival.boxes, arrival.offers())
                arrival.release()
                if not all(isinstance(frame, Frame) for frame in frames):
                    raise DataError(f"iteration {arrival.iteration} cannot be read whole")
                self._writer.put(frames)
                stats = self._writer.stats()
                self._journal.write("recorder/iteration", step=arrival.iteration, **stats)
        except BillowError as e:
            log.warning("the recorder is lost, and the run goes on: %s", e)
            self._close(LOST, str(e))

    def finish(self, seen: int | None) -> None:
        if self._reader is not None and not self._end:
            self._keep()
        if self._reader is not None and not self._end:
            state = self._reader.state()
            self._close("stopped" if state is StreamState.RUNNING else state.value)
        self._journal.close()

    def _close(self, end: str, why: str = "") -> None:
        self._end = end
        self._reader.close()
        self._writer.close() if end in ("ended", "stopped") else self._writer.abandon()
        event = "recorder/lost" if why else "recorder/end"
        self._journal.write(event, value=end, why=why, **self._writer.stats())

    def summary(self) -> list[dict[str, Any]]:
        return [archive_stats(self._folder, 1, "")]


def last_recorded(journal: Path) -> int:
    """The newest iteration that a recorder tells of; -1 without one."""
    try:
        with journal.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - LINE_BYTES))
            line = file.read().rpartition(b"\n")[0].rpartition(b"\n")[2]
            return int(json.loads(line)["last_iteration"])
    except (OSError, ValueError, KeyError):
        return -1


def archive_stats(folder: Path, epoch: int, partner: str) -> dict[str, Any]:
    """What the recorder of an epoch says of its archive."""
    last: Mapping[str, Any] = {}
    journal = journal_path(folder, epoch, partner)
    if journal.exists():
        for event in read_journal(journal):
            last = event if "iterations" in event else last
    names = ("iterations", "bytes", "bytes_on_disk", *MISSING)
    return {
        "archive": str(archive_path(folder, epoch, partner).relative_to(folder)),
        **{name: int(last.get(name, 0)) for name in names},
        "end": last.get("value", LOST),
        "why": last.get("why", ""),
    }
