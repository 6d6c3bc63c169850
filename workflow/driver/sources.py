"""Where a run's stream comes from: a producer's process, this thread, or somebody else.

All three look the same to the run: `start`, `turn` (something to do in this thread), `look` (how
the stream of this epoch is reached, once it can be), `lost` (why the producer is gone, or ""),
`again` (go on to the next epoch), `sign_of_life` (in words), `stop`.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

from workflow import streams
from workflow.config.schema import SourceConfig
from workflow.driver.plan import Plan
from workflow.driver.producer_main import write_missed
from workflow.driver.source_schema import secondary_engine
from workflow.errors import ConfigError
from workflow.ingest.cursor import MakeReader
from workflow.protocols import Producer, StreamReader
from workflow.runtime.supervise import ProducerProcess
from workflow.state.journal import Journal, read_journal
from workflow.streams.contact import Contact, contact_name, read_contact, writer_note_path
from workflow.streams.endpoint import StreamEndpoint
from workflow.streams.presence import WriterState, WriterStatusFile
from workflow.types import Frame, Hosting, StreamState

log = logging.getLogger(__name__)

KILLED_S = 3.0  # at most, for a process to be gone after SIGKILL


class Source(Protocol):
    first: int  # epoch of this life of the run
    epoch: int
    patience_s: float  # for the writer of a further epoch to be there, after a loss
    live: bool  # nothing is left of the stream when its producer is gone

    @property
    def name(self) -> str: ...
    def name_of(self, epoch: int) -> str: ...
    def start(self) -> None: ...
    def turn(self) -> None: ...
    def make_reader(self) -> MakeReader: ...
    def look(self) -> tuple[Contact | None, str]: ...  # None and why, if it is not there yet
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
    """How a partner of the source is reached and opened."""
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
    )


def make_source(plan: Plan, folder: Path, *, inline: bool, first: int = 1) -> Source:
    """The source that the config asks for; a resumed run begins with a later epoch."""
    source = plan.config.source
    ways = [secondary_reader(source, name)[0] for name in source.partners]
    live = sum(way.live for way in ways) + (source.stream.engine == "sst")
    if inline and source.partners and live > 1:
        raise ConfigError(
            f"source.partners: wanted a process for each of {live} SST streams, got one thread for "
            "all (--inline): an open that waits would hold up the others. Run without --inline."
        )
    if plan.producer is None:
        return ExternalSource(plan, first)
    if inline:
        return InlineSource(plan, first, plan.producer, folder)
    return SubprocessSource(plan, first, folder)


class _Named:
    """A stream's name, per epoch: a restarted producer is another stream to the ledger."""

    def __init__(self, plan: Plan, first: int) -> None:
        self._source = plan.config.source
        self.first, self.epoch = first, first - 1
        self.patience_s = self._source.stream.open_deadline_s
        self.live = self._source.stream.engine == "sst"

    def name_of(self, epoch: int) -> str:
        return self._source.name if epoch <= 1 else f"{self._source.name}#{epoch}"

    @property
    def name(self) -> str:
        return self.name_of(self.epoch)

    def turn(self) -> None:
        """Nothing to do in this thread."""

    def wait_gone(self, at_most_s: float) -> None:
        """Nothing to wait for."""

    def may_come_again(self) -> bool:
        """Whether a lost stream may have a further epoch."""
        return False

    def may_start_anew(self) -> bool:
        """Whether what has not begun may be started again, whatever the config says of losses."""
        return False

    def again(self) -> str:
        """Go on to the next epoch: "restart" or "await", what was done for it."""
        raise ConfigError(f"source '{self.name}' has no further epoch")

    def give_up(self) -> None:
        """Nothing to take down."""

    def stop(self) -> None:
        """Nothing to stop."""

    def pid(self, name: str) -> int | None:
        return None

    def lost(self) -> str:
        return ""

    def final_state(self) -> StreamState | None:
        """ENDED or PRODUCER_LOST once the producer is known to be gone; else None."""
        return None

    def sign_of_life(self) -> str:
        """The last one of the producer, in words."""
        return "it runs in this thread"

    def make_reader(self) -> MakeReader:
        stream = self._source.stream
        return partial(
            open_stream,
            engine=stream.engine,
            parameters=dict(stream.parameters),
            silence_s=stream.silence_s,
            deadline_s=stream.open_deadline_s,
            lost_s=stream.lost_deadline_s,
            foreign=self._source.producer is None,
        )


def open_stream(
    name: str,
    contact: Contact,
    *,
    engine: str,
    parameters: dict[str, str],
    silence_s: float,
    deadline_s: float,
    lost_s: float,
    foreign: bool,
) -> StreamReader:
    """Open a stream as a reader, in the process that will read it.

    A producer of ours waits for its first readers, and lets them in at once. Any other writer may
    take long, and a reader that is killed meanwhile must not harm it: its end is held apart.
    """
    return streams.open_reader(
        engine,
        Path(contact.path),
        contact=contact if contact.text else None,
        name=name,
        parameters=parameters,
        silence_s=silence_s,
        deadline_s=None if contact.late else deadline_s,
        lost_s=lost_s,
        apart=engine == "sst" and (foreign or contact.late),
    )


def final_state(note: WriterStatusFile) -> StreamState | None:
    """How a stream ended, as far as its writer's note tells."""
    states = {WriterState.CLOSED: StreamState.ENDED, WriterState.LOST: StreamState.PRODUCER_LOST}
    return states.get(note.life())


class ExternalSource(_Named):
    """Somebody else's stream: a real simulation, known by its contact file, or a BP series.

    Under `on_lost: wait` a writer that comes back under the same contact path is the next epoch.
    """

    def __init__(self, plan: Plan, first: int) -> None:
        super().__init__(plan, first)
        assert self._source.contact is not None
        self._path = self._source.contact
        self._way = StreamEndpoint(self._path, self._source.stream.engine)
        self._end: StreamState | None = None  # of this epoch's stream, by its writer's note
        if self._source.on_lost == "wait":
            self.patience_s = self._source.stream.lost_deadline_s

    def start(self) -> None:
        self.epoch = self.first

    def look(self) -> tuple[Contact | None, str]:
        """The driver reads the contact, for actors that may not see its file."""
        return self._way.look()

    def lost(self) -> str:
        lost = self.final_state() is StreamState.PRODUCER_LOST
        return "its writer is gone and did not close the stream" if lost else ""

    def final_state(self) -> StreamState | None:
        """Once known it stays: the next writer takes the note over."""
        if self._end is None and self.live and self._way.found is not None:
            self._end = final_state(writer_note_path(self._path))
        return self._end

    def sign_of_life(self) -> str:
        note = writer_note_path(self._path)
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
    """When the first of these files that is there was written, in words."""
    for file in files:
        try:
            written = file.stat().st_mtime
        except OSError:
            continue
        return f"was written {max(0.0, time.time() - written):.0f} s ago"
    return "is not there"


class SubprocessSource(_Named):
    """A producer that the run starts in a process of its own."""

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
        """As its note tells; as its process ended, if it never wrote one."""
        said = final_state(writer_note_path(self._process.path))
        code = self._process.exit_code()
        if said is not None or code is None:
            return said
        return StreamState.ENDED if code == 0 else StreamState.PRODUCER_LOST

    def sign_of_life(self) -> str:
        code = self._process.exit_code()
        state = f"process {self._process.pid} " + ("runs" if code is None else f"ended with {code}")
        last = self._process.last_words()
        said = f", and said '{last}'" if last else ""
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
        """Of the producer, or of one of its ranks, which it writes into its journal."""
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
    """A producer stepped by the run itself, over a stream in memory; seeded runs repeat."""

    def __init__(self, plan: Plan, first: int, producer: Producer, folder: Path) -> None:
        super().__init__(plan, first)
        self._producer, self._seed = producer, plan.config.seed
        self.live = False
        self._stream = streams.MemoryStream(
            name=self.name_of(first),
            pressure=self._source.stream.pressure(folder / "stream" / f"spool-{first}"),
            readers=plan.config.transforms.count + self._source.record,
            series=producer.series(),
        )
        self._iterations: Iterator[tuple[Frame, ...]] | None = None
        self._why = ""  # it failed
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
        """Produce one iteration, if there is room for it."""
        if self._iterations is None or self._stream.full():
            return
        try:
            frames = next(self._iterations, None)
        except Exception as e:  # the producer's own code failed: its stream breaks, as a process's
            log.exception("the producer failed")
            self._why = repr(e)
            self._stream.abandon()
            write_missed(self._journal, self._stream)
            self._iterations = None
            return
        if frames is None:
            self._stream.close()
            self._journal.write("producer/end", value="ended")
            self._iterations = None
            return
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
