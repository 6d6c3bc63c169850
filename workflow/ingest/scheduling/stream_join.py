"""Drive the readers of secondary streams, whose outputs `workflow.streams.join` pairs.

    main stream   assign ─▶ copy and release ──────▶ transform ─▶ samples
    radiation     poll ─▶ read the assigned boxes ───┘

A simulation opens its streams one after another, waiting for a reader each time, and writes each
iteration to them in turn. Opening blocks all threads, so every secondary stream has its own reader
process. Assigned boxes of the main stream are copied at once and wait for the secondary streams.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from workflow.data.types import Box, StreamState
from workflow.errors import (
    BillowError,
    DataError,
    NodeLost,
    StaleContact,
    StreamBroken,
)
from workflow.ingest.messages import Admission, IterationInfo, PollResult, ReadResult
from workflow.ingest.scheduling.in_flight import InFlight
from workflow.ingest.scheduling.iteration import InFlightIteration, SecondaryFrames
from workflow.ingest.scheduling.reader_calls import ReaderCalls
from workflow.ingest.scheduling.readers import POLL_WAIT_S, RETRY_S, ReaderState
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.state.file_times import SECOND_NS, written_by_s
from workflow.state.ledger import ByteCounts
from workflow.streams.files.queue import SCAN_S, last_written_ns
from workflow.streams.join import Join, JoinInput
from workflow.streams.openpmd.iteration import MainOutput
from workflow.streams.readers.endpoint import StreamEndpoint
from workflow.streams.sst.contact import Contact
from workflow.streams.sst.step_range import Bookmark, StepRange, opening_of

log = logging.getLogger(__name__)

WARN_UNMATCHED = 20  # warn after this many iterations without a single match
SHORT_POLL_S = 0.02  # how long to poll one stream while another is waiting
FILE_DELAY_S = 3 * SCAN_S  # until a reader has noticed a new file
BEHIND_S = 15.0  # for outputs that a `Writer` has been given to arrive, unless it discarded them


class SecondaryInput(JoinInput[int]):
    """The numbers of the outputs that a secondary stream's reader holds or has buffered."""

    asked_at: float | None = None  # the `writer_at` of a pending request for the next one

    def read(self, writer_at: float = -1) -> None:
        self.asked_at = writer_at


@dataclass(eq=False, kw_only=True)
class SecondaryStream:
    """The driver's view of a secondary stream and its reader. Times are from `time.monotonic`."""

    name: str
    endpoint: StreamEndpoint
    window: int  # how many iterations either stream may be ahead of the other
    start: Callable[[], tuple[ActorHandle, ActorFuture]]  # starts its reader
    idle_timeout_s: float = 0.0  # how long it is awaited after the end of a live main stream
    open_timeout_s: float = 0.0  # how long a main stream of files waits for it to appear
    lost_timeout_s: float = 0.0  # and for its next iteration
    reordered: Sequence[int] = ()  # see `SourceSchema.reordered`
    reader: ReaderState | None = None  # once the run has begun
    bookmark: Bookmark | None = None  # of the checkpoint from which the run was resumed
    iterations: int = 0  # in the whole run
    matched: int = 0  # iterations joined with the main stream
    lacking: int = 0  # iterations of the main stream that it does not have

    def __post_init__(self) -> None:
        live = self.endpoint.live
        self.input = SecondaryInput(window=self.window if live else 0, live=live)
        self.reset()

    def reset(self) -> None:
        """Reset the state for a new stream."""
        self.open_failure = ""  # why it could not be opened
        self.empty_poll_at = 0.0  # time of the last poll that found nothing
        self.newest = -1  # number of the last iteration that it reported
        self.highest = -1  # of the iteration numbers that it reported
        self.given_up: deque[int] = deque(maxlen=1000)  # iterations taken to be absent
        self.positions: deque[tuple[int, int]] = deque(maxlen=1000)  # of the latest, by iteration
        self.state: StreamState | None = None  # ENDED or PRODUCER_LOST, once reported
        self.matched_now = 0  # in this restart generation
        self.input.is_over = False
        self.reset_reader()

    def reset_reader(self) -> None:
        """Forget what its reader had."""
        self.paired: deque[InFlightIteration] = deque()  # whose boxes it has yet to read
        self.input.outputs.clear()
        self.input.unread = set(self.reordered) or None
        self.input.read_at = time.monotonic()

    @property
    def opened(self) -> bool:
        return self.reader is not None and self.reader.opened

    def wanted(self, after: float = math.inf) -> int | None:
        """Return the number of the first output of a `Writer` that lies beyond an iteration."""
        later = (position for iteration, position in self.positions if iteration > after)
        if self.positions:
            return next(later, self.positions[-1][1] + 1)
        contact = self.endpoint.found
        if self.bookmark is None or contact is None:
            return None
        return self.bookmark.wanted_of(opening_of(contact.text))

    def is_behind(self) -> bool:
        """Return whether a `Writer` has outputs that are on their way to its reader."""
        contact = self.endpoint.found
        if contact is None or self.state is not None or self.quiet_s() > BEHIND_S:
            return False
        return StepRange(contact.path).outputs_given(contact.text) > (self.wanted() or 0)

    def quiet_s(self) -> float:
        """Return for how long it has been awaited in vain."""
        connecting = self.endpoint.live and not self.opened
        checked_at = time.monotonic() if connecting else self.empty_poll_at
        return checked_at - self.input.read_at

    def describe(self) -> str:
        """Say how far it has come, and what may hold it up."""
        subject = f"secondary stream '{self.name}'"
        path = self.endpoint.path
        if not self.opened and self.endpoint.live:
            return (
                f"{subject} is not connected, and the producer may be waiting for its reader: "
                f"{path}: {self.open_failure or 'its writer has yet to admit the reader'}"
            )
        if self.newest >= 0:
            return f"{subject} has nothing after iteration {self.newest}: {path}"
        if self.endpoint.live:
            return (
                f"{subject} is connected, but has sent nothing: {path}: it has one reader, so its "
                "writer's RendezvousReaderCount must be 1, or 2 with source.record"
            )
        return (
            f"{subject} has no complete output: {path}: {self.open_failure or 'it is unfinished'}"
        )


class StreamJoin:
    """Drives the secondary stream readers and tracks which iterations are fully matched.

    Args:
        driver: The run's shared services.
        in_flight: The iterations of the main stream.
        streams: The secondary streams. There may be none.
        timeout_s: Timeout for each call to one of their readers.
        open_deadline_s: Additional time for opening a stream.
        main_is_live: Whether the simulation waits while the main stream is not read.
    """

    def __init__(
        self,
        driver: DriverContext,
        in_flight: InFlight,
        streams: Sequence[SecondaryStream],
        *,
        timeout_s: float,
        open_deadline_s: float,
        main_is_live: bool = True,
    ) -> None:
        self._journal = driver.journal
        self._driver = driver
        self._in_flight = in_flight
        self.streams = tuple(streams)
        self._calls = ReaderCalls(
            driver, self._on_failed, timeout_s=timeout_s, open_deadline_s=open_deadline_s
        )
        window = max((stream.window for stream in streams), default=0)
        self._main = JoinInput[int](window=window, live=main_is_live)
        last_s = max((stream.idle_timeout_s for stream in streams), default=0.0)
        self._join = Join(self._main, [stream.input for stream in streams], 0.0, last_s)
        self._warned: set[str] = set()
        self._age_checked: set[str] = set()  # names of streams
        self._main_opened_ns: float = 0  # when the writer of a live main stream opened it, if known

    # ------------------------------------------------------------ for the main stream's readers

    def begin(self) -> None:
        """Open or reopen all secondary streams for a new restart generation."""
        self._main.is_over = False
        self._main.outputs.clear()
        for stream in self.streams:
            stream.reset()
            if stream.reader is None:
                stream.reader = self._calls.started(*stream.start())
                continue
            stream.endpoint.again()
            stream.reader.reset()
            if hung := self._calls.leave_stream(stream.reader):
                self._lose(stream, stream.reader, hung)

    def may_poll(self, reader: ReaderState) -> bool:
        """Return whether a reader may advance: there is buffer space, or it has boxes ahead."""
        if len(self._main.outputs) <= self._main.window and self._in_flight.has_room():
            return True
        reader.empty = False  # iterations may arrive while it does not poll
        return self._in_flight.has_boxes_after(reader.name, reader.position)

    def poll_wait_s(self) -> float:
        """Return the seconds to poll the main stream; fewer if a secondary stream is waiting."""
        if any(stream.input.live and stream.input.outputs for stream in self.streams):
            return SHORT_POLL_S
        return POLL_WAIT_S

    def awaits_main(self) -> bool:
        """Return whether a secondary stream is ahead of the main one."""
        return any(stream.input.outputs for stream in self.streams)

    def oldest_joined(self, reader: str) -> InFlightIteration | None:
        """Return the oldest iteration that a reader has copied and all streams have supplied."""
        if not self.streams:
            return None
        for iteration in self._in_flight.pending():
            if reader in iteration.copied and len(iteration.secondary) == len(self.streams):
                return iteration
        return None

    # ------------------------------------------------------------ matching

    def add(self, number: int) -> None:
        """Take an iteration of the main stream that has just been assigned."""
        if self.streams:
            self._main.add(number, number)
            self._match()

    def _match(self) -> None:
        """Queue or drop each iteration that the join has decided."""
        for stream in self.streams:
            stream.input.asked_at = None
            stream.input.empty_at = self._empty_at(stream)
        while found := self._join.poll():
            number, matches = found
            iteration = self._in_flight.get(number)
            if iteration is None or not iteration.waiting:
                continue  # it has no boxes to read, or their readers died
            if None in matches:
                self._drop(iteration, self.streams[matches.index(None)])
                continue
            for stream in self.streams:
                stream.paired.append(iteration)

    def _empty_at(self, stream: SecondaryStream) -> float:
        """Return the time up to which a stream is taken to have no further output."""
        timeout_s = stream.lost_timeout_s if stream.opened else stream.open_timeout_s
        if not self._main.live and stream.quiet_s() <= timeout_s:
            return 0.0  # unread files block no simulation, so they wait
        if not stream.input.live:
            return stream.empty_poll_at - FILE_DELAY_S
        if self._is_awaited(stream) and stream.is_behind():
            return 0.0
        return stream.empty_poll_at if stream.opened else math.inf

    def _drop(self, iteration: InFlightIteration, stream: SecondaryStream) -> None:
        if stream.input.outputs or (stream.reordered and iteration.number not in stream.reordered):
            why = "has no such iteration"
            stream.given_up.append(iteration.number)
        elif stream.state is not None:
            why = "has ended" if stream.state is StreamState.ENDED else "was lost"
        elif self._main.is_over:
            why = "did not reach this iteration"
        else:
            why = f"lagged by more than its window of {self._main.window} iterations"
        self._in_flight.drop_unmatched(iteration, f"'{stream.name}' {why}")
        stream.lacking += 1
        self._warn_unmatched(stream, why)

    def _is_awaited(self, stream: SecondaryStream) -> bool:
        """Return whether the main stream has an iteration that a secondary one has not reached."""
        return bool(self._main.outputs) and not stream.input.outputs

    def _warn_unmatched(self, stream: SecondaryStream, why: str) -> None:
        """Warn once if a secondary stream is missing, ends early or never matches."""
        if stream.state is None and stream.newest < 0:
            dropping = f"Dropping outputs of '{self._in_flight.stream}'"
            self._warn_once(f"{dropping}, because {stream.describe()}.", key=f"drop {stream.name}")
        if stream.state is not None:
            self._warn_once(
                f"Secondary stream '{stream.name}' {why} after iteration {stream.newest}. "
                f"Later outputs of '{self._in_flight.stream}' are dropped.",
                key=f"end {stream.name} {self._in_flight.stream}",
            )
        if stream.lacking == WARN_UNMATCHED and not stream.matched:
            log.warning(
                "None of %d outputs of '%s' was found in secondary stream '%s' (newest: %d "
                "and %d). Configure the simulation to write both at the same iterations.",
                WARN_UNMATCHED,
                self._in_flight.stream,
                stream.name,
                self._in_flight.newest,
                stream.newest,
            )

    def _warn_once(self, message: str, *, key: str) -> None:
        if key not in self._warned:
            self._warned.add(key)
            log.warning("%s", message)

    def note_main_contact(self, main: Contact | None) -> None:
        """Record the connection details of the main stream, or that its writer is yet to come."""
        if main is None:
            self._main_opened_ns = math.inf
        else:
            self._main_opened_ns = main.mark[1] if main.mark else 0

    def _is_older_than_main(self, stream: SecondaryStream) -> bool:
        """Return whether it is files that the writer of a live main stream has not touched."""
        endpoint = stream.endpoint
        if endpoint.live or not (self._main.live and self._main_opened_ns):
            return False
        written_ns = last_written_ns(Path(endpoint.path), endpoint.engine)
        return written_by_s(written_ns) < self._main_opened_ns / SECOND_NS

    def _may_be_written_anew(self, stream: SecondaryStream) -> bool:
        """Return whether a restarted simulation may be about to replace a stream's files.

        It has done so by its second output.
        """
        is_first_output = len(self._main.outputs) < 2 and not stream.matched_now
        return is_first_output and not self._main.is_over and self._is_older_than_main(stream)

    def _warn_if_old(self, stream: SecondaryStream) -> None:
        # The first common iteration may be written before the main stream is opened.
        if stream.matched_now < 2 or stream.name in self._age_checked:
            return
        self._age_checked.add(stream.name)
        if self._is_older_than_main(stream):
            log.warning(
                "Secondary stream '%s' is older than the live stream that it is joined with. "
                "Check that %s is output of the same simulation.",
                stream.name,
                stream.endpoint.path,
            )

    # ------------------------------------------------------------ giving work to the readers

    def turn(self, *, empty: bool, over: bool) -> None:
        """Give work to idle secondary readers.

        Args:
            empty: Whether the main stream has no new iteration.
            over: Whether the main stream has ended or broken.
        """
        if over and not self._main.is_over:
            self._main.end()
        self._main.is_over = over
        if empty:
            self._main.empty_at = time.monotonic() - (0.0 if self._main.live else FILE_DELAY_S)
        self._match()
        for stream in self.streams:
            if stream.reader is not None and stream.reader.call is None:
                self._give_work(stream, stream.reader)

    def _give_work(self, stream: SecondaryStream, reader: ReaderState) -> None:
        while stream.paired and not stream.paired[0].waiting:
            stream.paired.popleft()
        writer_at = stream.input.asked_at
        is_finished = stream.state is not None or (self._main.is_over and not len(self._in_flight))
        if not stream.opened:
            self._open(stream, reader)
        elif stream.paired:
            self._read_boxes(reader, stream.paired[0])
        elif writer_at is not None and not is_finished:
            keep = {waiting.number for waiting in stream.input.outputs}
            writer_at = max(writer_at, self._in_flight.newest)
            wait_s = SHORT_POLL_S if self._main.outputs else POLL_WAIT_S
            self._calls.make(reader, self._on_polled, "poll", keep, writer_at, wait_s=wait_s)

    def _open(self, stream: SecondaryStream, reader: ReaderState) -> None:
        """Open a secondary stream once it is reachable."""
        writer_is_gone = self._main.is_over and self._main.live
        if not reader.may_open() or (writer_is_gone and stream.endpoint.live):
            return
        reader.retry_at = time.monotonic() + RETRY_S
        contact, why = stream.endpoint.look()
        is_stale = contact is not None and contact == reader.stale
        if not is_stale:
            stream.open_failure = why
        if contact is None or is_stale:
            stream.empty_poll_at = time.monotonic()
        elif self._may_be_written_anew(stream):
            stream.open_failure = "it is older than the live stream"
        else:
            self._call_open(stream, reader, replace(contact, wanted=stream.wanted()))

    def _call_open(self, stream: SecondaryStream, reader: ReaderState, contact: Contact) -> None:
        self._calls.make(reader, partial(self._on_opened, contact), "open", stream.name, contact)

    def _read_boxes(self, reader: ReaderState, iteration: InFlightIteration) -> None:
        assigned = dict(sorted(iteration.waiting.items()))
        self._calls.make(
            reader,
            partial(self._on_read, iteration, assigned),
            "read_boxes",
            iteration.number,
            MainOutput(iteration.boxes, iteration.records),
            list(assigned.values()),
            payloads=len(assigned),
        )

    # ------------------------------------------------------------ results

    def _on_opened(
        self, contact: Contact, reader: ReaderState, _: ActorFuture, admission: Admission
    ) -> None:
        stream = self._stream_of(reader)
        if admission is Admission.PENDING:
            self._call_open(stream, reader, contact)
            return
        reader.note_opened()
        stream.input.read_at = time.monotonic()
        stream.open_failure = ""
        self._journal_state(stream, StreamState.RUNNING)

    def _stream_of(self, reader: ReaderState) -> SecondaryStream:
        return next(stream for stream in self.streams if stream.reader is reader)

    def _on_polled(self, reader: ReaderState, call: ActorFuture, polled: PollResult | None) -> None:
        stream = self._stream_of(reader)
        if polled is None:
            stream.empty_poll_at = call.made_at
            return
        self._calls.repeat_warnings(reader, polled.warnings)
        if polled.iteration is not None:
            reader.unreadable = 0
            self._advance(stream, polled.iteration)
        elif polled.state is not StreamState.RUNNING:
            stream.empty_poll_at = call.made_at
            if polled.state is not StreamState.STALLED:
                stream.state = polled.state
                stream.input.end()
            if stream.state or self._is_awaited(stream):  # or else the simulation is only slow
                self._journal_state(stream, polled.state)

    def _advance(self, stream: SecondaryStream, info: IterationInfo) -> None:
        """Record that a secondary reader holds a new iteration."""
        if info.number in stream.given_up:
            self._warn_once(
                f"Secondary stream '{stream.name}' has iteration {info.number} after "
                f"{stream.highest}, so outputs that it has were dropped. Write both streams in "
                "one order, or read their finished files without source.follow.",
                key=f"order {stream.name}",
            )
        stream.newest = info.number
        stream.positions.append((info.number, info.position or 0))
        stream.highest = max(stream.highest, info.number)
        stream.input.add(info.number, info.number)
        is_waiting = any(waiting.number == info.number for waiting in self._main.outputs)
        if not (is_waiting or self._in_flight.is_new(info.number)):
            stream.input.take(info.number)  # the main stream has passed it
        stream.iterations += 1
        offered = ByteCounts(offered=info.size_bytes)
        self._in_flight.outcomes.count_bytes(offered, info.number, stream.name)
        self._journal.write("partner/iteration", step=info.number, stream=stream.name)

    def _journal_state(self, stream: SecondaryStream, state: StreamState) -> None:
        self._journal.write(
            "partner/state", value=state.value, stream=stream.name, last_iteration=stream.newest
        )

    def _on_read(
        self,
        iteration: InFlightIteration,
        assigned: Mapping[str, Sequence[Box]],
        reader: ReaderState,
        call: ActorFuture,
        result: ReadResult,
    ) -> None:
        stream = self._stream_of(reader)
        stream.paired.popleft()
        read = ByteCounts(read=result.read_bytes)
        self._in_flight.outcomes.count_bytes(read, iteration.number, stream.name)
        self._in_flight.read_s += result.read_s
        if not iteration.waiting:
            return  # one of its readers died
        stream.matched += 1
        stream.matched_now += 1
        self._warn_if_old(stream)
        iteration.secondary[stream.name] = {
            name: SecondaryFrames(frozenset(box.index for box in boxes), reference)
            for (name, boxes), reference in zip(assigned.items(), call.payloads, strict=True)
        }
        if len(iteration.secondary) == len(self.streams):
            self._in_flight.note_complete(iteration)

    # ------------------------------------------------------------ faults

    def _on_failed(self, reader: ReaderState, call: ActorFuture, error: BillowError) -> None:
        stream = self._stream_of(reader)
        if call.method == "open" and isinstance(error, StreamBroken):
            stream.open_failure = str(error)
            stream.empty_poll_at = call.made_at
            if isinstance(error, StaleContact):
                reader.stale = stream.endpoint.found
        elif call.method == "poll" and isinstance(error, DataError):
            log.warning("Skipping an output of secondary stream '%s': %s", stream.name, error)
            self._calls.skip_unreadable(reader, error)
        elif isinstance(error, NodeLost):
            self._lose(stream, reader, error)
        else:
            raise error

    def watch(self) -> None:
        """Report streams that hold up files."""
        for stream in self.streams:
            if not self._main.live and self._is_lagging(stream):
                key = f"wait {stream.name} {stream.opened} {stream.newest < 0}"
                self._warn_once(f"Waiting, because {stream.describe()}.", key=key)

    def _lose(self, stream: SecondaryStream, reader: ReaderState, error: BillowError) -> None:
        """Replace a failed reader, and drop the iterations that depended on its buffer."""
        self._driver.dispatcher.forget(reader.call)
        for iteration in stream.paired:
            if iteration.waiting:
                why = f"'{stream.name}': its reader died: {error}"
                self._in_flight.drop_unmatched(iteration, why)
        self._driver.lost(reader.node, error, counts=reader.opened)
        stream.reset_reader()
        stream.reader = self._calls.started(*stream.start())

    # ------------------------------------------------------------ reporting

    def counts(self) -> dict[str, dict[str, Any]]:
        """Return the state and iteration counts of each secondary stream, for the summary."""
        return {
            stream.name: {
                "state": self._final_state(stream),
                "iterations": stream.iterations,
                "matched": stream.matched,
                "unmatched": stream.iterations - stream.matched,
            }
            for stream in self.streams
        }

    def _final_state(self, stream: SecondaryStream) -> str | None:
        if stream.state is not None:
            return stream.state.value
        if self._main.is_over and stream.opened and not stream.endpoint.live:
            return StreamState.ENDED.value  # files are not followed beyond the main stream
        return None

    def contacts(self) -> dict[str, Contact | None]:
        """Return the connection details of each secondary stream, or None where unknown."""
        return {
            stream.name: (found := stream.endpoint.found) and replace(found, wanted=stream.wanted())
            for stream in self.streams
        }

    def bookmarks(self, after: int) -> dict[str, Bookmark]:
        """Return where each live stream goes on after an iteration of the main one."""
        found = {}
        for stream in self.streams:
            contact, wanted = stream.endpoint.found, stream.wanted(after)
            if stream.endpoint.live and contact is not None and wanted is not None:
                found[stream.name] = Bookmark(opening_of(contact.text), wanted)
            elif stream.bookmark is not None:
                found[stream.name] = stream.bookmark
        return found

    def seen(self) -> dict[str, int | None]:
        """Return the newest iteration of each secondary stream, or None where it is over."""
        return {
            stream.name: stream.newest if stream.state is None else None for stream in self.streams
        }

    def connected(self) -> bool:
        """Return whether all live secondary streams are open."""
        return all(stream.opened for stream in self.streams if stream.endpoint.live)

    def awaits_admission(self) -> bool:
        """Return whether the reader of a secondary stream has reached its writer, and waits."""
        return any(stream.reader and stream.reader.is_calling("open") for stream in self.streams)

    def missing(self) -> str:
        """Describe the secondary streams that are not open or have sent nothing, or return ""."""
        return "; ".join(
            stream.describe()
            for stream in self.streams
            if not stream.opened or (stream.newest < 0 and stream.state is None)
        )

    def lagging(self) -> str:
        """Describe the stalled secondary streams that iterations wait for, or return ""."""
        return "; ".join(stream.describe() for stream in self.streams if self._is_lagging(stream))

    def _is_lagging(self, stream: SecondaryStream) -> bool:
        if not self._is_awaited(stream):
            return False
        waited_s = min(stream.quiet_s(), time.monotonic() - self._main.outputs[0].arrived_at)
        return waited_s > stream.idle_timeout_s

    def lost(self) -> str:
        """Describe the secondary streams that lost their writer or never began, or return ""."""
        problems = []
        for stream in self.streams:
            if stream.state is StreamState.PRODUCER_LOST:
                problems.append(
                    f"secondary stream '{stream.name}' was lost after iteration {stream.newest}"
                )
            elif stream.state is None and stream.lacking and not stream.iterations:
                problems.append(stream.describe())
        return "; ".join(problems)
