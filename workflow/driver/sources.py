"""Sources of a run's stream: a producer subprocess, an inline producer or an external writer."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

from workflow import streams
from workflow.config.source import SourceConfig
from workflow.driver.plan import Plan
from workflow.driver.producer_main import write_missed
from workflow.driver.source_schema import secondary_engine
from workflow.ensemble.multiplexer import Multiplexer
from workflow.errors import ConfigError
from workflow.ingest.cursor import MakeReader, open_stream
from workflow.ingest.member_stream import MemberStream
from workflow.protocols import Producer
from workflow.runtime.supervise import ProducerProcess
from workflow.state.journal import Journal, read_journal
from workflow.streams.contact import Contact, contact_name, read_contact, writer_note_path
from workflow.streams.endpoint import StreamEndpoint
from workflow.streams.file_queue import unfinished_reason
from workflow.streams.presence import WriterState, WriterStatusFile
from workflow.types import Frame, Hosting, StreamState
from workflow.utils.tracebacks import describe_error

log = logging.getLogger(__name__)

KILLED_S = 3.0  # timeout for a process to exit after SIGKILL


class Source(Protocol):
    """The origin of a run's stream.

    The run calls `start`, polls `look` until the stream is reachable, and calls `turn` on every
    pass of its loop. `lost` returns why the producer is gone, or "", and `sign_of_life` describes
    its status. `again` advances to the next restart generation, and `stop` shuts the source down.
    """

    first: int  # restart generation at which the run started or resumed
    epoch: int
    patience_s: float  # timeout for the next writer to appear after a loss
    live: bool  # unread data disappears with the producer

    @property
    def name(self) -> str: ...
    def name_of(self, epoch: int) -> str: ...
    def start(self) -> None: ...
    def turn(self) -> None: ...
    def make_reader(self) -> MakeReader: ...
    def look(self) -> tuple[Contact | None, str]: ...  # (None, reason) if not reachable yet
    def lost(self) -> str: ...
    def final_state(self) -> StreamState | None: ...
    def sign_of_life(self) -> str: ...
    def wait_gone(self, at_most_s: float) -> None: ...
    def may_come_again(self) -> bool: ...
    def may_start_anew(self) -> bool: ...
    def again(self) -> str: ...
    def give_up(self) -> None: ...
    def stop(self) -> None: ...
    def pid(self, name: str) -> int | None: ...


def secondary_reader(source: SourceConfig, name: str) -> tuple[StreamEndpoint, MakeReader]:
    """Return the endpoint and the reader factory of a secondary stream."""
    partner, stream = source.partners[name], source.stream
    engine = secondary_engine(stream.engine, partner)
    inherited = dict(stream.parameters) if engine == stream.engine else {}
    parameters = inherited if partner.parameters is None else dict(partner.parameters)
    return StreamEndpoint(partner.contact, engine), partial(
        open_stream,
        engine=engine,
        parameters=parameters,
        silence_s=stream.silence_s,
        deadline_s=stream.open_deadline_s,
        lost_s=stream.lost_deadline_s,
        foreign=True,
        idle_s=source.idle_s,
    )


def make_source(plan: Plan, folder: Path, *, inline: bool, first: int = 1) -> Source:
    """Create the configured source, starting at restart generation `first`."""
    source = plan.config.source
    ways = [secondary_reader(source, name)[0] for name in source.partners]
    live = sum(way.live for way in ways) + (source.stream.engine == "sst")
    if inline and source.partners and live > 1:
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


class _Named:
    """Base class of sources. Gives each restart generation its own stream name in the ledger."""

    def __init__(self, plan: Plan, first: int) -> None:
        self._source = plan.config.source
        self._validate_every = plan.config.held_out.every
        self.first, self.epoch = first, first - 1
        self.patience_s = self._source.stream.open_deadline_s
        self.live = self._source.stream.engine == "sst"

    def name_of(self, epoch: int) -> str:
        return self._source.name if epoch <= 1 else f"{self._source.name}#{epoch}"

    @property
    def name(self) -> str:
        return self.name_of(self.epoch)

    def turn(self) -> None:
        """Do the source's work in the driver's thread, if it has any."""

    def wait_gone(self, at_most_s: float) -> None:
        """Wait for the producer process to exit, if there is one."""

    def may_come_again(self) -> bool:
        """Return whether a lost stream may continue as a new restart generation."""
        return False

    def may_start_anew(self) -> bool:
        """Return whether a producer that sent nothing may be restarted, regardless of on_lost."""
        return False

    def again(self) -> str:
        """Advance to the next restart generation; return the action, "restart" or "await"."""
        raise ConfigError(f"Source '{self.name}' cannot be restarted.")

    def give_up(self) -> None:
        """Kill the producer process, if there is one."""

    def stop(self) -> None:
        """Stop the producer, if the run started one."""

    def pid(self, name: str) -> int | None:
        return None

    def lost(self) -> str:
        return ""

    def final_state(self) -> StreamState | None:
        """Return ENDED or PRODUCER_LOST once the producer is known to be gone, else None."""
        return None

    def sign_of_life(self) -> str:
        """Describe the producer's last known activity, for error messages."""
        return "running inline"

    def make_reader(self) -> MakeReader:
        stream = self._source.stream
        return partial(
            open_stream,
            engine=stream.engine,
            parameters=dict(stream.parameters),
            silence_s=stream.silence_s,
            deadline_s=stream.open_deadline_s,
            lost_s=stream.lost_deadline_s,
            foreign=self._source.contact is not None,
            idle_s=self._source.idle_s,
            layout=self._source.layout,
            validate_every=self._validate_every,
        )


def final_state(note: WriterStatusFile) -> StreamState | None:
    """Return how a stream ended according to its writer's status file, or None."""
    states = {WriterState.CLOSED: StreamState.ENDED, WriterState.LOST: StreamState.PRODUCER_LOST}
    return states.get(note.life())


class ExternalSource(_Named):
    """A stream that the run does not produce: a live simulation or a file series.

    With `on_lost: wait`, a new writer at the same contact path starts the next restart generation.
    """

    def __init__(self, plan: Plan, first: int) -> None:
        super().__init__(plan, first)
        assert self._source.contact is not None
        self._way = StreamEndpoint(self._source.contact, self._source.stream.engine)
        self._path = self._way.path
        self._began = time.time()
        self._end: StreamState | None = None  # of this generation, from the status file
        if self._source.on_lost == "wait":
            self.patience_s = self._source.stream.lost_deadline_s

    def start(self) -> None:
        self.epoch = self.first
        self._warn_if_unfinished()

    def stop(self) -> None:
        self._warn_if_unfinished()

    def _warn_if_unfinished(self) -> None:
        if self.live or self._source.follow:
            return
        if why := unfinished_reason(Path(self._path), self._way.engine, since=self._began):
            log.warning(
                "%s looks unfinished: %s. If the simulation is still running, set "
                "source.follow=true to wait for the rest of its output.",
                self._path,
                why,
            )

    def look(self) -> tuple[Contact | None, str]:
        """Read the contact file in the driver, because actors may not have access to it."""
        return self._way.look()

    def lost(self) -> str:
        lost = self.final_state() is StreamState.PRODUCER_LOST
        return "its writer exited without closing the stream" if lost else ""

    def final_state(self) -> StreamState | None:
        """Return the final state, cached because the next writer overwrites the status file."""
        if self._end is None and self.live and self._way.found is not None:
            self._end = final_state(writer_note_path(self._path, self._way.found))
        return self._end

    def sign_of_life(self) -> str:
        note = writer_note_path(self._path, self._way.found)
        files = [Path(contact_name(self._path) + ".sst"), Path(self._path)]
        written = f"its contact file {self._path} {describe_age(files)}"
        return written + {WriterState.UNKNOWN: ""}.get(
            note.life(), f"; its writer is {note.life().value}"
        )

    def may_come_again(self) -> bool:
        return self._source.on_lost == "wait"

    def again(self) -> str:
        self._way.again()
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


class SubprocessSource(_Named):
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
            return read_contact(self._process.path)
        begun = (self._process.path / "md.idx").exists()
        return (Contact(path=str(self._process.path)), "") if begun else (None, "there is no file")

    def lost(self) -> str:
        return self._process.how_it_ended()

    def final_state(self) -> StreamState | None:
        """Return the final state from the status file or, failing that, from the exit code."""
        said = final_state(writer_note_path(self._process.path))
        code = self._process.exit_code()
        if said is not None or code is None:
            return said
        return StreamState.ENDED if code == 0 else StreamState.PRODUCER_LOST

    def sign_of_life(self) -> str:
        code = self._process.exit_code()
        state = f"process {self._process.pid} " + (
            "is running" if code is None else f"exited with code {code}"
        )
        last = self._process.last_words()
        said = f" and ends with '{last}'" if last else ""
        return f"{state}; its log {describe_age([self._process.log])}{said}"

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


class InlineSource(_Named):
    """A producer that the driver steps over an in-memory stream. Seeded runs are reproducible."""

    def __init__(self, plan: Plan, first: int, producer: Producer, folder: Path) -> None:
        super().__init__(plan, first)
        self._producer, self._seed = producer, plan.config.seed
        self.live = False
        self._stream = streams.MemoryStream(
            name=self.name_of(first),
            pressure=self._source.stream.pressure(folder / "stream" / f"spool-{first}"),
            readers=plan.config.transforms.count + self._source.record,
        )
        self._iterations: Iterator[tuple[Frame, ...]] | None = None
        self._why = ""  # why the producer failed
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
            frames = next(self._iterations, None)
        except Exception as e:  # break the stream, as a crashed producer process would
            log.exception("the producer failed")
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
        )
        write_missed(self._journal, self._stream)

    def lost(self) -> str:
        return self._why

    def stop(self) -> None:
        self._stream.leave_disk()
        self._journal.close()


class EnsembleSource(SubprocessSource):
    """An ensemble whose members are merged in the producer process, for the recorder."""

    def may_start_anew(self) -> bool:
        return False  # only a resume can tell which outputs have arrived


class MemberSource(_Named):
    """An ensemble whose members the transform actors read; see `workflow.ingest.members`."""

    def __init__(self, plan: Plan, first: int, folder: Path, *, inline: bool) -> None:
        super().__init__(plan, first)
        self._config, self._folder, self._inline, self.live = plan.config, folder, inline, False
        self.stream: MemberStream | None = None

    def look(self) -> tuple[Contact | None, str]:
        return Contact(path="members"), ""

    def start(self) -> None:
        self.epoch = self.first
        self.stream = MemberStream(
            Multiplexer(self._config, self._folder, inline=self._inline),
            Journal(self._folder / "journal" / f"producer-{self.epoch}.jsonl", source="producer"),
            epoch=self.epoch,
        )

    def lost(self) -> str:
        return self.stream.failure if self.stream else ""

    def stop(self) -> None:
        if self.stream is not None:
            self.stream.close()
