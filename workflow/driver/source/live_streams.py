"""Keep a simulation that runs on its own from being blocked or crashed by the end of a run."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing, suppress

from workflow import streams
from workflow.config.loader import Config
from workflow.config.source import secondary_engine
from workflow.errors import BillowError, ConfigError
from workflow.streams.readers.endpoint import StreamEndpoint
from workflow.streams.readers.proxy import ProxyReader
from workflow.streams.sst.contact import Contact, read_contact
from workflow.streams.sst.gate import Gate
from workflow.streams.sst.run_status import RunNotice, RunStatusFile
from workflow.utils.warning_spool import UNLISTED

log = logging.getLogger(__name__)

ADMISSION_S = 3.0  # within which a writer that is opening its stream admits a reader
POLL_S = 0.5
BATCH_JOBS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "FLUX_JOB_ID")  # their end kills all
WAITING_READER = (
    "A reader still waits for the simulation's next output. Killing it before then, as the end of "
    "a job does, would crash the simulation."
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

    def notice(self) -> RunNotice | None:
        """Return what a run has last announced."""
        return next((RunStatusFile(path).read() for path in self._readers), None)

    def announce(self, why: str, *, returns: bool) -> None:
        """Tell the writers whether to wait while no reader is connected; see `RunNotice`."""
        for path in self._readers:
            RunStatusFile(path).write(RunNotice(returns=returns, why=why))

    def withdraw_notice(self) -> None:
        """Let the next writers wait for a first run, and for nothing else."""
        for path in self._readers:
            RunStatusFile(path).remove()

    def release_writers(self) -> None:
        """Connect and leave, for writers whose Open may be waiting for this run's readers."""
        for path, readers in self._readers.items():
            contact, _ = read_contact(path)
            if contact is None:
                continue
            gate = Gate(path)
            for _ in range(readers - gate.admitted(contact)):
                if not (gate.is_closed() or gate.has_waiting_readers()):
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
        gates = (Gate(path) for path in self._readers if read_contact(path)[0] is not None)
        return any(gate.has_waiting_readers() and not gate.is_closed() for gate in gates)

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

    def leave_for_good(self, why: str) -> None:
        """Let the simulation go on, in place of a run that does not start."""
        self.announce(why, returns=False)
        self.release_writers()
        self.await_admission()
