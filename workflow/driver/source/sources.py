"""Sources of a run's stream: a producer subprocess, an inline producer or an external writer."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol

from workflow.config.source import SourceConfig, secondary_engine
from workflow.data.abilities.source_abilities import discard_iterations
from workflow.data.contract import DataContract
from workflow.data.protocols import Producer
from workflow.data.types import Frame, Hosting, StreamState
from workflow.driver.planning.plan import Plan
from workflow.driver.source.producer_main import write_missed
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.actors.cursor import MakeReader, open_stream
from workflow.ingest.ensemble.multiplexer import Multiplexer
from workflow.ingest.ensemble.used_records import UsedRecords
from workflow.ingest.scheduling.member_stream import MemberStream
from workflow.runtime.supervise import ProducerProcess
from workflow.state.journal import Journal, read_journal
from workflow.streams.files.queue import unfinished_reason
from workflow.streams.memory import MemoryStream
from workflow.streams.readers.endpoint import StreamEndpoint
from workflow.streams.sst.contact import Contact, contact_name, read_contact, writer_note_path
from workflow.streams.sst.presence import WriterState, WriterStatusFile, adios_version
from workflow.system.output_timer import OutputTimer, pace_fields
from workflow.system.tracebacks import describe_error, is_explained
from workflow.system.warning_spool import UNLISTED

log = logging.getLogger(__name__)

KILLED_S = 3.0  # timeout for a process to exit after SIGKILL


class Source(Protocol):
    """The origin of a run's stream.

    The run calls `start`, polls `look` until the stream is reachable, calls `turn` on every pass of
    its loop, and finally `stop`. After a loss, `again` advances to the next restart generation.
    """

    first: int  # restart generation at which the run started or resumed
    epoch: int  # the current restart generation
    patience_s: float  # timeout for the next writer to appear after a loss
    live: bool  # unread data disappears with the producer

    @property
    def name(self) -> str:
        """The name of the current generation's stream in the ledger."""

    def name_of(self, epoch: int) -> str:
        """Return the name of a restart generation's stream."""

    def start(self) -> None:
        """Begin the first restart generation."""

    def turn(self) -> None:
        """Do the source's work in the driver's thread, if it has any."""

    def make_reader(self) -> MakeReader:
        """Return the function with which a transform actor opens the stream."""

    def look(self) -> tuple[Contact | None, str]:
        """Return (contact, ""), or (None, reason) if the stream cannot be reached yet."""

    def lost(self) -> str:
        """Return why the producer is gone, or ""."""

    def final_state(self) -> StreamState | None:
        """Return ENDED or PRODUCER_LOST once the producer is known to be gone, else None."""

    def sign_of_life(self) -> str:
        """Describe the producer's last known activity, for error messages."""

    def wait_gone(self, at_most_s: float) -> None:
        """Wait for the producer process to exit, if there is one."""

    def may_come_again(self) -> bool:
        """Return whether a lost stream may continue as a new restart generation."""

    def may_start_anew(self) -> bool:
        """Return whether a producer that sent nothing may be restarted, regardless of on_lost."""

    def again(self) -> str:
        """Advance to the next restart generation; return the action, "restart" or "await"."""

    def give_up(self) -> None:
        """Kill the producer process, if there is one."""

    def stop(self) -> None:
        """Stop the producer, if the run started one."""

    def pid(self, name: str) -> int | None:
        """Return the process ID of "producer" or of "rank-N", if the run started it."""


def secondary_reader(source: SourceConfig, name: str) -> tuple[StreamEndpoint, MakeReader]:
    """Return the endpoint and the reader factory of a secondary stream."""
    secondary = source.secondary_streams[name]
    stream = source.stream
    engine = secondary_engine(stream.engine, secondary)
    inherited = dict(stream.parameters) if engine == stream.engine else {}
    parameters = inherited if secondary.parameters is None else dict(secondary.parameters)
    idle_s = source.idle_s
    if stream.engine == "sst":  # the simulation is running, so more files will come
        idle_s = max(source.idle_timeout_s, stream.lost_timeout_s)
    return StreamEndpoint(secondary.contact, engine), partial(
        open_stream,
        engine=engine,
        parameters=parameters,
        silence_s=stream.idle_timeout_s,
        deadline_s=stream.open_timeout_s,
        lost_s=stream.lost_timeout_s,
        foreign=True,
        idle_s=idle_s,
    )


def make_source(plan: Plan, folder: Path, *, inline: bool, first: int = 1) -> Source:
    """Create the configured source, starting at restart generation `first`."""
    source = plan.config.source
    endpoints = [secondary_reader(source, name)[0] for name in source.joined_streams]
    live = sum(endpoint.live for endpoint in endpoints) + (source.stream.engine == "sst")
    if inline and live > 1:
        raise ConfigError(
            f"source.secondary_streams: a separate process is needed for each of {live} SST "
            "streams, because opening one would block the others. Run without --inline."
        )
    if source.ensemble is not None:
        if inline and source.record:
            raise ConfigError("source.record: to record an ensemble, run without --inline.")
        if source.record:
            return EnsembleSource(plan, first, folder)
        return MemberSource(plan, first, folder, inline=inline)
    if plan.producer is None:
        return ExternalSource(plan, first)
    if inline:
        return InlineSource(plan, first, plan.producer, folder)
    return SubprocessSource(plan, first, folder)


class _BaseSource:
    """The defaults of `Source`, for one without a process that is never restarted."""

    def __init__(self, plan: Plan, first: int) -> None:
        self._source = plan.config.source
        self._validate_every = plan.config.validation.every
        self._layout = self._source.layout
        if self._layout is not None:
            contract = plan.contract or DataContract()
            self._layout = self._layout.expecting(contract, strided=plan.holds_out_strided)
        self.first = first
        self.epoch = first - 1
        self.patience_s = self._source.stream.open_timeout_s
        self.live = self._source.stream.engine == "sst"

    def name_of(self, epoch: int) -> str:
        return self._source.name if epoch <= 1 else f"{self._source.name}#{epoch}"

    @property
    def name(self) -> str:
        return self.name_of(self.epoch)

    def turn(self) -> None:
        pass

    def wait_gone(self, at_most_s: float) -> None:
        pass

    def may_come_again(self) -> bool:
        return False

    def may_start_anew(self) -> bool:
        return False

    def again(self) -> str:
        raise ConfigError(f"Source '{self.name}' cannot be restarted.")

    def give_up(self) -> None:
        pass

    def stop(self) -> None:
        pass

    def pid(self, name: str) -> int | None:
        return None

    def lost(self) -> str:
        return ""

    def final_state(self) -> StreamState | None:
        return None

    def sign_of_life(self) -> str:
        return "running inline"

    def make_reader(self) -> MakeReader:
        stream = self._source.stream
        return partial(
            open_stream,
            engine=stream.engine,
            parameters=dict(stream.parameters),
            silence_s=stream.idle_timeout_s,
            deadline_s=stream.open_timeout_s,
            lost_s=stream.lost_timeout_s,
            foreign=self._source.contact is not None,
            idle_s=self._source.idle_s,
            layout=self._layout,
            validate_every=self._validate_every,
        )


def final_state(note: WriterStatusFile) -> StreamState | None:
    """Return how a stream ended according to its writer's status file, or None."""
    states = {WriterState.CLOSED: StreamState.ENDED, WriterState.LOST: StreamState.PRODUCER_LOST}
    life = note.life()
    if life is WriterState.LOST and not os.access(note.file.parent, os.W_OK):
        return None  # it may have closed the stream without being able to record that
    return states.get(life)


class ExternalSource(_BaseSource):
    """A stream that the run does not produce: a live simulation or a file series.

    With `on_lost: wait`, a new writer at the same contact path starts the next restart generation.
    """

    def __init__(self, plan: Plan, first: int) -> None:
        super().__init__(plan, first)
        assert self._source.contact is not None
        self._endpoint = StreamEndpoint(self._source.contact, self._source.stream.engine)
        self._path = self._endpoint.path
        self._began = time.time()
        self._end: StreamState | None = None  # of this generation, from the status file
        if self._source.on_lost == "wait":
            self.patience_s = self._source.stream.lost_timeout_s

    def start(self) -> None:
        self.epoch = self.first
        self._warn_if_unfinished()

    def stop(self) -> None:
        self._warn_if_unfinished()

    def _warn_if_unfinished(self) -> None:
        if self.live or self._source.follow:
            return
        if why := unfinished_reason(Path(self._path), self._endpoint.engine, since=self._began):
            log.warning(
                "%s looks unfinished: %s. If the simulation is still running, set "
                "source.follow=true to wait for the rest of its output.",
                self._path,
                why,
            )

    def look(self) -> tuple[Contact | None, str]:
        """Read the contact file in the driver, because actors may not have access to it."""
        return self._endpoint.look()

    def lost(self) -> str:
        lost = self.final_state() is StreamState.PRODUCER_LOST
        return "its writer exited without closing the stream" if lost else ""

    def final_state(self) -> StreamState | None:
        """Return the final state, cached because the next writer overwrites the status file."""
        if self._end is None and self.live and self._endpoint.found is not None:
            self._end = final_state(writer_note_path(self._path, self._endpoint.found))
        return self._end

    def sign_of_life(self) -> str:
        status_file = writer_note_path(self._path, self._endpoint.found)
        files = [Path(contact_name(self._path) + ".sst"), Path(self._path)]
        written = f"its contact file {self._path} {describe_age(files)}"
        writer = status_file.life()
        if writer is WriterState.UNKNOWN:
            return written
        return f"{written}; its writer is {writer.value}"

    def may_come_again(self) -> bool:
        return self._source.on_lost == "wait"

    def again(self) -> str:
        self._endpoint.again()
        self._end = None
        self.epoch += 1
        return "await"


def describe_age(files: Sequence[Path]) -> str:
    """Describe the age of the first of these files that exists."""
    for file in files:
        try:
            written = file.stat().st_mtime
        except OSError:
            continue
        return f"was written {max(0.0, time.time() - written):.0f} s ago"
    return "does not exist"


class SubprocessSource(_BaseSource):
    """A producer that the run starts in a subprocess."""

    def __init__(self, plan: Plan, first: int, folder: Path) -> None:
        super().__init__(plan, first)
        self._folder = folder
        readers = plan.config.transforms.count + self._source.record
        self._process = ProducerProcess(folder, engine=self._source.stream.engine, readers=readers)
        self._process.epoch = self.epoch

    def start(self) -> None:
        self._process.start()
        self.epoch = self._process.epoch

    def look(self) -> tuple[Contact | None, str]:
        if self.live:
            contact, why = read_contact(self._process.path)
            return contact and replace(contact, version=adios_version()), why
        begun = (self._process.path / "md.idx").exists()
        return (Contact(path=str(self._process.path)), "") if begun else (None, "there is no file")

    def lost(self) -> str:
        return self._process.how_it_ended()

    def final_state(self) -> StreamState | None:
        """Return the final state from the status file or, failing that, from the exit code."""
        reported = final_state(writer_note_path(self._process.path))
        code = self._process.exit_code()
        if reported is not None or code is None:
            return reported
        return StreamState.ENDED if code == 0 else StreamState.PRODUCER_LOST

    def sign_of_life(self) -> str:
        code = self._process.exit_code()
        state = "is running" if code is None else f"exited with code {code}"
        last = self._process.last_words()
        ending = f" and ends with '{last}'" if last else ""
        age = describe_age([self._process.log])
        return f"process {self._process.pid} {state}; its log {age}{ending}"

    def wait_gone(self, at_most_s: float) -> None:
        self._process.wait_gone(at_most_s)

    def may_come_again(self) -> bool:
        return self._source.on_lost == "restart" and self.may_start_anew()

    def may_start_anew(self) -> bool:
        return self.epoch - self.first < self._source.max_restarts

    def again(self) -> str:
        self._process.kill()
        self._process.wait_gone(KILLED_S)
        self.start()
        return "restart"

    def give_up(self) -> None:
        self._process.kill()

    def stop(self) -> None:
        self._process.stop()

    def pid(self, name: str) -> int | None:
        """Return the pid of the producer, or that of a rank as logged in its journal."""
        if name == "producer":
            return self._process.pid
        file = self._folder / "journal" / f"producer-{self.epoch}.jsonl"
        if not file.exists():
            return None
        for event in read_journal(file):
            if event["event"] == "producer/start" and event["pid"] == self._process.pid:
                return int(event["ranks"][int(name.removeprefix("rank-"))])
        return None


class InlineSource(_BaseSource):
    """A producer that the driver steps over an in-memory stream. Seeded runs are reproducible."""

    def __init__(self, plan: Plan, first: int, producer: Producer, folder: Path) -> None:
        super().__init__(plan, first)
        self._producer = producer
        self._seed = plan.config.seed
        self.live = False
        self._stream = MemoryStream(
            name=self.name_of(first),
            pressure=self._source.stream.pressure(folder / "stream" / f"spool-{first}"),
            readers=plan.config.transforms.count + self._source.record,
        )
        self._iterations: Iterator[tuple[Frame, ...]] | None = None
        self._why = ""  # why the producer failed
        self._timer = OutputTimer()
        self._began = time.monotonic()
        self._journal = Journal(folder / "journal" / f"producer-{first}.jsonl", source="producer")

    def look(self) -> tuple[Contact | None, str]:
        return Contact(path="memory"), ""

    def start(self) -> None:
        self.epoch = self.first
        self._iterations = self._producer.iterations(self._seed, hosting=Hosting.INLINE)
        self._journal.write("producer/start", pid=os.getpid(), ranks=[], epoch=self.epoch)

    def make_reader(self) -> MakeReader:
        return lambda name, contact: self._stream.reader()

    def turn(self) -> None:
        """Produce one iteration unless the queue is full."""
        if self._iterations is None or self._stream.full():
            return
        try:
            frames = self._timer.next(self._iterations)
        except Exception as e:  # break the stream, as a crashed producer process would
            if not is_explained(e):
                log.exception("the producer failed", extra=UNLISTED)
            self._why = describe_error(e)
            self._stream.abandon()
            write_missed(self._journal, self._stream)
            self._iterations = None
            return
        if frames is None:
            self._stream.close()
            self._journal.write("producer/end", value="ended")
            self._iterations = None
            return
        self._stream.series = self._stream.series or self._producer.series()
        self._stream.put(frames)
        self._journal.write(
            "producer/iteration",
            step=frames[0].iteration,
            value=len(frames),
            boxes=[frame.box.index for frame in frames],
            time_s=frames[0].time_s,
            wall_s=time.monotonic() - self._began,
            **self._stream.stats(),
            **pace_fields(self._timer.pace()),
        )
        write_missed(self._journal, self._stream)

    def lost(self) -> str:
        return self._why

    def stop(self) -> None:
        self._stream.leave_disk()
        self._journal.close()
        discard_iterations(self._iterations)


class EnsembleSource(SubprocessSource):
    """An ensemble whose members are merged in the producer process, for the recorder."""

    def may_start_anew(self) -> bool:
        return False  # only a resume can tell which outputs have arrived


class MemberSource(_BaseSource):
    """An ensemble whose members the transform actors read; see `ingest.scheduling.members`."""

    def __init__(self, plan: Plan, first: int, folder: Path, *, inline: bool) -> None:
        super().__init__(plan, first)
        self._config = plan.config
        self._folder = folder
        self._inline = inline
        self._records = UsedRecords(
            used=chains.readable_records(plan.chain),
            mandatory=chains.missing_records(plan.chain, ()),
        )
        self.live = False
        self.stream: MemberStream | None = None

    def look(self) -> tuple[Contact | None, str]:
        return Contact(path="members"), ""

    def start(self) -> None:
        self.epoch = self.first
        self.stream = MemberStream(
            Multiplexer(self._config, self._folder, inline=self._inline, records=self._records),
            Journal(self._folder / "journal" / f"producer-{self.epoch}.jsonl", source="producer"),
            epoch=self.epoch,
        )

    def lost(self) -> str:
        return self.stream.failure if self.stream else ""

    def stop(self) -> None:
        if self.stream is not None:
            self.stream.close()
