"""Keep a simulation that runs on its own from being blocked or crashed by the end of a run."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from workflow import streams
from workflow.config.loader import Config
from workflow.config.source import secondary_engine
from workflow.errors import BillowError, ConfigError
from workflow.streams.readers.endpoint import StreamEndpoint
from workflow.streams.readers.proxy import ProxyReader
from workflow.streams.sst.access import reserve_contact
from workflow.streams.sst.contact import Contact, contact_name, read_contact
from workflow.streams.sst.gate import NO_LOCKS, Gate
from workflow.streams.sst.run_status import FIRST_RUN, ExpectedRun, RunNotice, RunStatusFile
from workflow.system.processes import process_identity
from workflow.system.warning_spool import UNLISTED

log = logging.getLogger(__name__)

ADMISSION_S = 3.0  # within which a writer that is opening its stream admits a reader
POLL_S = 0.5
BATCH_JOBS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "FLUX_JOB_ID")  # their end kills all
WAITING_READER = (
    "A reader still waits for the simulation's next output. Killing it before then, as the end of "
    "a job does, would crash the simulation."
)
NO_RELEASE = (
    "Billow therefore does not connect to release the simulation. If that waits for its first "
    "reader and has no billow.Writer, start another run or end it."
)


class LiveStreams:
    """The SST streams of a config that another program writes. There may be none."""

    def __init__(self, config: Config, *, inline: bool = False) -> None:
        self._source = config.source
        self._readers: dict[str, int] = {}  # that the run has, by path
        if self._source.contact is None:
            return
        engine = self._source.stream.engine
        with suppress(ConfigError):  # the run reports it
            self._add(self._source.contact, engine, 1 if inline else config.transforms.count)
            for secondary in self._source.joined_streams.values():
                self._add(secondary.contact, secondary_engine(engine, secondary), 1)

    def _add(self, path: str, engine: str, readers: int) -> None:
        if engine == "sst":
            self._readers[StreamEndpoint(path, engine).path] = readers + self._source.record

    def __bool__(self) -> bool:
        return bool(self._readers)

    def reserve_contacts(self) -> None:
        """Make the contacts private that a simulation is about to write, whatever its program."""
        for path in self._readers:
            with suppress(OSError):  # the simulation reports it
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                reserve_contact(contact_name(path))

    def notice(self) -> RunNotice | None:
        """Return what the note beside the main stream says."""
        return next((note.read() for note in self._notes()), None)

    def _notes(self) -> list[RunStatusFile]:
        return [RunStatusFile(path) for path in self._readers]

    def expect(self, run: Path | None, why: str, *, is_running: bool, alone: bool = False) -> None:
        """Tell the writers to wait for a run while no reader is connected.

        Args:
            run: Its folder, or None while that is unknown.
            why: A clause for their messages.
            is_running: Whether this process goes on.
            alone: Replace all other runs. Those that are still running add themselves again.
        """
        own = ExpectedRun(why=why, process=process_identity() if is_running else None)
        for note in self._notes():
            others = {} if alone else _other_runs(note, run)
            note.write(RunNotice.expecting({**others, _key(run): own}))

    def lacks(self, run: Path) -> bool:
        """Return whether a note has been replaced by one that does not mention a run."""
        notices = (note.read() for note in self._notes())
        return any(notice is not None and _key(run) not in notice.runs for notice in notices)

    def dismiss(self, run: Path | None, why: str | None) -> None:
        """Tell the writers not to wait for a run. They still wait for any others.

        Without a `why`, the note is deleted, so that the simulation's next job waits again.
        """
        for note in self._notes():
            if others := _other_runs(note, run):
                note.write(RunNotice.expecting(others))
            elif why is None:
                note.remove()
            else:
                note.write(RunNotice(returns=False, why=why))

    def await_first_run(self) -> None:
        """Let the writers wait as if no run had been started."""
        for note in self._notes():
            note.write(FIRST_RUN)

    def warn_of_missing_locks(self) -> None:
        for path in self._readers:
            if os.path.isdir(os.path.dirname(path)) and (problem := Gate(path).problem):
                log.warning("%s. %s", problem, NO_LOCKS)

    def release_writers(self) -> None:
        """Connect and leave, for writers whose Open may be waiting for this run's readers."""
        for path, readers in self._readers.items():
            contact, _ = read_contact(path)
            notice = RunStatusFile(path).read()
            if contact is None or (notice and notice.runs):
                continue
            gate = Gate(path)
            for _ in range(readers - gate.admitted(contact)):
                if gate.problem:
                    log.warning("%s. %s", gate.problem, NO_RELEASE, extra=UNLISTED)
                    break
                if not (gate.is_closed() or gate.count_requests(contact)):
                    self._visit(contact)

    def _visit(self, contact: Contact) -> None:
        with suppress(BillowError):  # the writer is gone
            reader = streams.open_reader(
                "sst",
                contact.path,
                name="release",
                contact=contact,
                parameters=self._source.stream.parameters,
                apart=True,
                admission="polled",
            )
            assert isinstance(reader, ProxyReader)
            with closing(reader):
                reader.is_admitted(ADMISSION_S)

    def has_pending_request(self) -> bool:
        """Return whether the death of a reader would crash its writer; see `streams.sst.gate`."""
        for path in self._readers:
            contact, _ = read_contact(path)
            if contact is None:
                continue
            gate = Gate(path)
            is_about_to_request = gate.has_waiting_readers() and not gate.is_closed()
            if is_about_to_request or gate.count_requests(contact):
                return True
        return False

    def await_admission(self, stopping: Callable[[], bool] = bool) -> None:
        """In a batch job, wait until no request is pending. Elsewhere, its process just stays."""
        if not self.has_pending_request():
            return
        if stopping() or not any(name in os.environ for name in BATCH_JOBS):
            log.warning("%s It will leave by itself.", WAITING_READER, extra=UNLISTED)
            return
        log.warning("%s Waiting for that output.", WAITING_READER, extra=UNLISTED)
        while self.has_pending_request() and not stopping():
            time.sleep(POLL_S)

    def leave_for_good(self, run: Path | None, why: str) -> None:
        """Let the simulation go on, in place of a run that does not start."""
        self.dismiss(run, why)
        self.release_writers()
        self.await_admission()


def _key(run: Path | None) -> str:
    return "" if run is None else str(run.resolve())


def _other_runs(note: RunStatusFile, run: Path | None) -> dict[str, ExpectedRun]:
    notice = note.read()
    runs = {} if notice is None else notice.runs
    return {folder: other for folder, other in runs.items() if folder not in ("", _key(run))}
