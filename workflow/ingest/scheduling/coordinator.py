"""Schedule and supervise the transform actors of a run.

Every actor reads the metadata of the whole stream. The boxes of an iteration are assigned to the
current readers when the first actor reports it (see `in_flight`), so actors never need to
communicate. They may join, leave or fail while the stream runs:

- The engine admits a new reader at a later step than the others have reached. It holds that
  iteration until they catch up, and is then in sync. It reads nothing from iterations that were
  assigned without it.
- A failed actor is replaced. Its boxes go to readers that have not reached their iteration yet.
  If there are none, its replacement reads them again from a file. On a live stream they are lost.
- An unresponsive actor is killed, because it would stall the simulation.
- While the readers stay the same, they take several iterations per call; see `leases`.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from workflow.config.schema import TransformsConfig
from workflow.data.arrays.stored import Source
from workflow.data.protocols import Assignment
from workflow.data.types import StreamState
from workflow.errors import (
    BillowError,
    ConfigError,
    DataError,
    NodeLost,
    StaleContact,
    StreamBroken,
    StreamError,
    StreamTimeout,
)
from workflow.ingest.actors import packing
from workflow.ingest.messages import (
    Admission,
    IterationInfo,
    Pack,
    PollResult,
    ReadResult,
    TransformResult,
)
from workflow.ingest.scheduling import readers
from workflow.ingest.scheduling.in_flight import SKIPPED, InFlight
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.ingest.scheduling.leases import Leases
from workflow.ingest.scheduling.reader_calls import ReaderCalls
from workflow.ingest.scheduling.readers import Lease, ReaderState
from workflow.ingest.scheduling.stream_join import BEHIND_S, SecondaryStream, StreamJoin
from workflow.runtime.dispatcher import TURN_S, DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, ConcatRefs
from workflow.runtime.waits import STALLED_S, with_start
from workflow.streams.sst.contact import Contact, explain_hang
from workflow.streams.sst.step_range import Bookmark, StepRange, opening_of
from workflow.streams.status import OVER, StreamStatus

log = logging.getLogger(__name__)

DISAGREEMENT = (
    "the readers get different outputs; set the simulation's SST parameter "
    "StepDistributionMode=AllToAll, or transforms.count=1"
)


class IngestCoordinator:
    """Drives the transform actors and appends finished iterations to `ready`, in order.

    Args:
        driver: The run's shared services.
        in_flight: Keeps the iterations from their assignment on.
        start: Starts the transform actor of this name.
        transforms: The number of actors, their timeout and the prefetch limit.
        assignment: Assigns the boxes of an iteration to the actors.
        live: Whether unread data disappears with the producer, as it does over SST.
        silence_s: Time without progress after which the stream counts as stalled.
        open_deadline_s: Timeout for opening the stream.
        describe_producer: Returns the producer's status, for error messages.
        secondary_streams: The streams to join with the main stream.
        foreign: Whether the writer was started outside this run.
        backlog: Whether more small outputs than the prefetch limit may wait for replay.

    Attributes:
        readers: The state of each transform actor, by name.
        contact: The connection details of the stream, once they are known.
        refusal: Why the last attempt to open the stream failed, or "".
        handshake_failure: Why the writer may have hung or died before its first iteration, or "".
    """

    def __init__(
        self,
        driver: DriverContext,
        in_flight: InFlight,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        transforms: TransformsConfig,
        assignment: Assignment,
        live: bool,
        silence_s: float,
        open_deadline_s: float,
        describe_producer: Callable[[], str],
        secondary_streams: Sequence[SecondaryStream] = (),
        foreign: bool = False,
        backlog: bool = False,
    ) -> None:
        self._executor = driver.executor
        self._dispatcher = driver.dispatcher
        self._ledger = driver.ledger
        self._driver = driver
        self._journal = driver.journal
        self._start = start
        self._names = [f"transform-{i}" for i in range(transforms.count)]
        self._live = live
        self._foreign = foreign
        self._last_skipped = ""  # why
        self._can_reread = foreign and not live and not secondary_streams
        self._timeout_s = transforms.timeout_s
        self._open_deadline_s = open_deadline_s
        self._calls = ReaderCalls(
            driver, self._on_failed, timeout_s=self._timeout_s, open_deadline_s=open_deadline_s
        )
        self._describe_producer = describe_producer
        self._known_pieces: dict[str, Source] = {}  # see `packing.unpack`
        self.readers: dict[str, ReaderState] = {}
        self.in_flight = in_flight
        self._leases = Leases(
            self.in_flight,
            assignment,
            prefetch=transforms.prefetch,
            backlog=backlog,
            timeout_s=min(transforms.timeout_s, silence_s),
        )
        self.stream_join = StreamJoin(
            driver,
            self.in_flight,
            secondary_streams,
            timeout_s=transforms.timeout_s,
            open_deadline_s=open_deadline_s,
            main_is_live=live,
        )
        self.status = StreamStatus(driver.journal, silence_s=silence_s, foreign=foreign)
        self.contact: Contact | None = None
        self.refusal = ""
        self.handshake_failure = ""
        self.producer_absent = False  # it was lost, and has sent nothing since

    @property
    def ready(self) -> deque[InFlightIteration]:
        """The iterations whose samples can enter replay, oldest first."""
        return self.in_flight.ready

    @property
    def iterations(self) -> int:
        """The number of iterations that were assigned since the run started or resumed."""
        return self.in_flight.iterations

    @property
    def stream(self) -> str:
        """The name of the current stream."""
        return self.in_flight.stream

    # ------------------------------------------------------------ the stream

    def begin_stream(self, stream: str) -> None:
        """Switch to a new stream, and start any missing actors.

        They open it after `set_contact`. Pending results from the old stream are discarded, so that
        a late end-of-stream cannot end the new one.
        """
        self.contact = None
        self.refusal = ""
        self.status.begin(stream)
        self.producer_absent = self.iterations > 0
        self.in_flight.begin(stream)
        self._leases.forget_deal()
        self.stream_join.note_main_contact(None)
        self.stream_join.begin()
        for reader in self.readers.values():
            reader.reset()  # all first, or `lose` would apply old states to the new stream
        for reader in list(self.readers.values()):
            if hung := self._calls.leave_stream(reader):
                self.lose(reader, hung)
        for name in self._names:
            if name not in self.readers:
                self._spawn(name)
        self.handshake_failure = ""

    def set_contact(self, contact: Contact) -> None:
        """Set the connection details of the stream."""
        self.contact = contact
        self._count_since_bookmark()
        self.stream_join.note_main_contact(contact)
        self.refusal = ""
        for reader in self.readers.values():
            reader.retry_at = 0.0

    def _count_since_bookmark(self) -> None:
        if self._live and self._foreign and self.contact is not None:
            openings = StepRange(self.contact.path).openings()
            self.in_flight.order.count_since(openings, opening_of(self.contact.text))

    def count_unsent(self, contact: Contact) -> None:
        """Count the outputs that a `Writer` had been given when its stream ended."""
        self._count_since_bookmark()  # it may not have listed its opening when it was found
        self.in_flight.order.ended_after(StepRange(contact.path).outputs_given(contact.text))

    def contacts(self) -> dict[str, Contact | None]:
        """Return what a further reader needs, by secondary stream and "" for the main one."""
        main = self.contact and replace(self.contact, wanted=self._wanted())
        return {"": main} | self.stream_join.contacts()

    def _wanted(self) -> int | None:
        """Return the number of the output that a new reader should ask a `Writer` for, if any."""
        order = self.in_flight.order
        if not (self._live and self._foreign):
            return None
        return order.next_after(self.in_flight.newest) if self.in_flight.begun else order.start

    def bookmarks(self, position: Mapping[str, Any]) -> dict[str, Bookmark]:
        """Return those that go with an `InFlight.position`, by secondary stream and "" for main."""
        stream, after = position["stream"], position["after"]
        main = self.in_flight.orders[stream].bookmark_after(after)
        secondary = self.stream_join.bookmarks(after) if stream == self.stream else {}
        return secondary | ({"": main} if main else {})

    def resume_at(self, bookmarks: Mapping[str, Bookmark]) -> None:
        """Let the readers go on from the `bookmarks` of a checkpoint."""
        self.in_flight.order.follow(bookmarks.get(""))
        for stream in self.stream_join.streams:
            stream.bookmark = bookmarks.get(stream.name)

    def finish_reading(self, within_s: float) -> None:
        """Complete the outputs that readers have taken from the stream, and take no others."""
        self.in_flight.is_closing = True
        until = time.monotonic() + within_s
        while time.monotonic() < until:
            self.turn()
            connected = [reader for reader in self.readers.values() if reader.opened]
            if not (len(self.in_flight) or any(one.call or one.held for one in connected)):
                return
            self._dispatcher.turn(TURN_S)

    def opened(self) -> bool:
        """Return whether any actor has opened the current stream."""
        return any(reader.opened for reader in self.readers.values())

    def opening(self) -> bool:
        """Return whether actors are opening the stream, or starting although it can be reached."""
        methods = ("open",) if self.contact is None else ("open", "start")
        return any(reader.is_calling(*methods) for reader in self.readers.values())

    def admission_wait_s(self) -> float:
        """Return for how long readers have tried to connect while none is connected, or 0."""
        began = [r.connecting_at for r in self.readers.values() if r.is_calling("open")]
        if not (began and self._live) or self.opened():
            return 0.0
        return time.monotonic() - min(began)

    def _disagreement_s(self) -> float:
        return readers.disagreement_s(self.readers.values()) if self._live else 0.0

    def waiting_for(self) -> str:
        """Describe what a stalled stream waits for, or return ""."""
        waited_s = self.admission_wait_s()
        if waited_s > readers.HANDSHAKE_S:
            return with_start("the simulation admits the readers at its next output", waited_s)
        if self._disagreement_s() > STALLED_S:
            return with_start(DISAGREEMENT, self._disagreement_s())
        lagging = self.stream_join.lagging()
        if not self.status.stalled_s():
            return lagging
        secondary = self.stream_join.missing() or lagging
        why = secondary or "the simulation's next output has not arrived"
        return with_start(f"the stream is stalled: {why}", self.status.quiet_s())

    def give_up(self, state: StreamState = StreamState.PRODUCER_LOST) -> None:
        """Declare the stream over although its readers have not reported that."""
        for reader in self.readers.values():
            self.in_flight.lose_skipped(reader.name, None)
            reader.state = state
            reader.held = None
        self.status.set_state(state, self._newest_seen())

    def leave(self) -> dict[str, ActorFuture]:
        """Disconnect every actor, discarding pending results. Return the close calls by name."""
        return self._calls.disconnect(self.all_readers())

    def all_readers(self) -> list[ReaderState]:
        """Return the transform actors, and the readers of the secondary streams."""
        secondary = (stream.reader for stream in self.stream_join.streams)
        return [*self.readers.values(), *filter(None, secondary)]

    def over(self) -> bool:
        """Return whether the stream has ended or broken and no iteration is in flight."""
        return self.status.over() and not (len(self.in_flight) or self.in_flight.waiting)

    def _nothing_left(self) -> bool:
        """Return whether the producer has exited and its unread data is gone with it."""
        return self._live and self.status.producer_state in OVER

    def _update_status(self) -> None:
        """End the stream if all connected readers have seen it end, and no other has boxes."""
        states = {
            reader.state
            for reader in self.readers.values()
            if reader.opened or self.in_flight.waits_for(reader.name)
        }
        if not self.readers and self._nothing_left():
            states = {self.status.producer_state}  # no reader was left to observe it
        self.status.check_end(states, self._newest_seen())

    def _newest_seen(self) -> int:
        """Return the number of the newest iteration that any reader has seen, or -1."""
        seen = [(reader.position, reader.last_iteration) for reader in self.readers.values()]
        return max(seen)[1] if seen else -1

    # ------------------------------------------------------------ giving work to the actors

    def turn(self) -> None:
        """Give work to idle actors, as far as the prefetch limit allows."""
        self.in_flight.turn()
        for reader in self.readers.values():
            if self.contact is None or not reader.may_open():
                continue
            if reader.stale != self.contact or self.opened():  # then the writer is there after all
                self._open(reader, self.contact)
        everyone = self.readers.values()
        if self.stream_join.streams:
            empty = self.contact is None or readers.all_idle(everyone, live=self._live)
            empty = empty and not self._is_behind()
            self.stream_join.turn(empty=empty, over=self.status.over())
        is_starting = not (self.in_flight.begun or self.refusal)
        if is_starting and readers.awaiting_readers(everyone, live=self._live):
            return  # assign the first iteration only when all readers have connected
        self._dispatch_reads()
        unoccupied = [r for r in self.readers.values() if r.call is None and r.held is None]
        shared = self._shared_lease() if unoccupied else None
        # An iteration that a reader holds may be waiting for all leases to end.
        is_holding = any(reader.held is not None for reader in self.readers.values())
        for reader in unoccupied:
            if shared is None or reader.position < shared.since:
                if reader.opened:
                    self._give_work(reader)
            elif not is_holding and (length := self._leases.length_for(reader, shared)):
                self._grant(reader, replace(shared, length=length))

    def _is_behind(self) -> bool:
        """Return whether a `Writer` has outputs that are on their way to the readers."""
        if not (self._live and self.contact and self.stream_join.awaits_main()):
            return False
        given = StepRange(self.contact.path).outputs_given(self.contact.text)
        return self.status.quiet_s() < BEHIND_S and self.in_flight.order.lacks(given)

    def _shared_lease(self) -> Lease | None:
        if self._nothing_left():  # the supervisor waits for all calls to end
            return None
        return self._leases.shared(self.readers)

    def _open(self, reader: ReaderState, contact: Contact) -> None:
        late = self._live and self.in_flight.begun
        reader.tried = contact
        reader.note_connecting(directly=self._live and not late)
        self._call_open(reader, replace(contact, late=late, wanted=self._wanted()))

    def _call_open(self, reader: ReaderState, contact: Contact) -> None:
        self._calls.make(reader, partial(self._on_admission, contact), "open", self.stream, contact)

    def _give_work(self, reader: ReaderState) -> None:
        """Make the next call to a connected reader that is idle and holds no iteration."""
        joined = self.stream_join.oldest_joined(reader.name)
        if joined is not None:
            self._transform_copied(reader, joined)
            return
        if reader.leaving and not self._may_get_boxes(reader):
            self._retire(reader)
            return
        if reader.is_sole_reader(self.readers) and (lease := self._leases.of_sole_reader(reader)):
            self._grant(reader, lease)
            return
        if reader.state is None and self.stream_join.may_poll(reader):
            self._calls.make(reader, self._on_polled, "poll", wait_s=self.stream_join.poll_wait_s())

    def _may_get_boxes(self, reader: ReaderState) -> bool:
        """Return whether a reader has pending boxes, or other readers leave some to it."""
        leases = readers.pending_leases(self.readers.values())
        return self.in_flight.waits_for(reader.name) or any(reader.name in x.hosts for x in leases)

    def _dispatch_reads(self) -> None:
        """Send the actors that hold an iteration their boxes, assigning it first if it is new."""
        holding = [reader for reader in self.readers.values() if reader.held is not None]
        for reader in sorted(holding, key=lambda reader: reader.position):
            info = reader.held
            assert info is not None
            repeated = self.in_flight.order.is_repeat(reader.position)
            if not repeated and self.in_flight.is_new(info.number):
                if self.in_flight.is_other_file():
                    self.give_up(StreamState.ENDED)  # it is opened again, as a new stream
                    return
                if not readers.can_assign(reader, self.readers.values()):
                    continue
                if self.in_flight.awaits_activity():
                    continue
                eligible = readers.eligible_readers(reader.position, self.readers.values())
                leases = readers.pending_leases(self.readers.values())
                if any(lease.hosts != eligible for lease in leases):
                    continue  # their readers may have divided it differently
                self._leases.note_deal(self.in_flight.assign(info, eligible), eligible)
                self.stream_join.add(info.number)  # may drop it before its boxes are read
                self.producer_absent = False
            self._read(reader, info, repeated=repeated)

    def _read(self, reader: ReaderState, info: IterationInfo, *, repeated: bool) -> None:
        """Have a reader read its boxes of the iteration that it holds, and release it."""
        hosts = {name: other.host for name, other in self.readers.items()}
        request = self.in_flight.request_for(info, reader.name, hosts)
        self._leases.note_request(request)
        if repeated:
            request.boxes = []
        reader.held = None
        reader.note_in_sync()
        if self.stream_join.streams:
            pending = [iteration.number for iteration in self.in_flight.pending()]
            self._calls.make(
                reader, self._on_copied, "copy_boxes", request, pending, timeouts=request.timeouts
            )
            return
        may_poll = self.stream_join.may_poll(reader)
        shared = self._shared_lease()
        shares_next = shared is not None and reader.position >= shared.since
        request.poll_next = may_poll and not (shares_next or reader.is_sole_reader(self.readers))
        self._calls.make(
            reader,
            self._on_transformed,
            "transform",
            request,
            payloads=request.payloads,
            timeouts=request.timeouts,
        )

    def _transform_copied(self, reader: ReaderState, iteration: InFlightIteration) -> None:
        request = iteration.request_for(reader.name, self.in_flight.groups)
        request.boxes = ()  # the reader has them
        self._calls.make(
            reader,
            self._on_transformed,
            "transform_copied",
            request,
            ConcatRefs(iteration.secondary_frames_for(reader.name)),
            payloads=request.payloads,
        )

    def _grant(self, reader: ReaderState, lease: Lease) -> None:
        """Let a reader process iterations that are as large as the last."""
        options: dict[str, Any] = {"arguments": (lease.slots,)} if lease.slots else {}
        if lease.share is not None:
            options = {"arguments": (lease.slots, lease.share), "patient": True}
        elif self.in_flight.ordered is not None and len(self.in_flight.groups) == 1:
            options["fetched"] = not lease.slots  # the driver adds these frames to their windows
        call = self._executor.gather(
            reader.node,
            "poll_and_transform",
            most=lease.length,
            payloads=lease.lists + lease.slots,
            wait_s=lease.wait_s,
            **options,
        )
        reader.last_lease = lease
        self._calls.expect(reader, self._on_gathered, call, slow_s=lease.wait_s)

    # ------------------------------------------------------------ results

    def _on_admission(
        self, contact: Contact, reader: ReaderState, _: ActorFuture, admission: Admission
    ) -> None:
        if admission is Admission.PENDING:
            self._call_open(reader, contact)
        else:
            reader.note_opened()

    def _record_poll(
        self, reader: ReaderState, polled: PollResult | None, payloads: tuple[Any, ...] = ()
    ) -> None:
        reader.empty = polled is None or polled.iteration is None
        if not reader.empty:
            reader.empty_since = None
        elif reader.empty_since is None:
            reader.empty_since = time.monotonic()
        elif self._disagreement_s() > max(self._timeout_s, STALLED_S):  # it blocks the simulation
            raise StreamError(f"Stream '{self.stream}': {DISAGREEMENT}.")
        if polled is None:
            return
        self._calls.repeat_warnings(reader, polled.warnings)
        self._ledger.reader_counted(self.stream, polled.boxes_seen)
        info = polled.iteration
        if info is None:
            self._on_state_change(reader, polled.state)
            return
        self.in_flight.idle_s += polled.idle_s
        self._advance(reader, info)
        self.status.note_output(reader.position, waited_s=polled.idle_s)
        if polled.transformed is None:
            reader.held = info
            reader.held_at = time.monotonic()
            self._dispatch_reads()
            return
        pack = self._unpack(polled.transformed, payloads)
        if self.in_flight.order.is_repeat(reader.position):
            return
        if self.in_flight.is_new(info.number):
            self._assign_leased(reader, info)
        self.in_flight.record_transformed(reader.name, polled.transformed, pack)

    def _assign_leased(self, reader: ReaderState, info: IterationInfo) -> None:
        """Record the assignment that a reader has followed, and count what others cannot read."""
        lease = reader.last_lease
        assert lease is not None
        self._leases.note_deal(self.in_flight.assign(info, lease.hosts), lease.hosts)
        for name in lease.hosts:
            other = self.readers.get(name)
            if other is None or name in lease.lost:
                self.in_flight.give_up(name, info.number, lease.lost.get(name, SKIPPED))
                continue
            has_passed = other.state is not None or other.position > reader.position
            if has_passed and other is not reader:
                self.in_flight.give_up(name, info.number, SKIPPED)

    def _advance(self, reader: ReaderState, info: IterationInfo) -> None:
        """Record that a reader has reached an iteration."""
        self.status.note_progress()
        if self.status.state is not StreamState.RUNNING:
            self.status.set_state(StreamState.RUNNING, self._newest_seen())
        if not self.in_flight.order.first:  # a `Writer` lists its opening only after its contact
            self._count_since_bookmark()
        reader.position = self.in_flight.arrived(info)
        self._leases.note_arrival(info)
        self.in_flight.lose_skipped(reader.name, reader.position)
        reader.last_iteration = info.number
        reader.unreadable = 0

    def _on_state_change(self, reader: ReaderState, state: StreamState) -> None:
        if state is StreamState.STALLED:
            self.status.note_silence(self._newest_seen())
        elif state is not StreamState.RUNNING:
            reader.state = state
            self.in_flight.lose_skipped(reader.name, None)
            self._dispatch_reads()
            self._update_status()

    def _on_gathered(
        self, reader: ReaderState, call: ActorFuture, results: Sequence[PollResult] | None
    ) -> None:
        """Handle, in order, the iterations that a reader processed under one lease."""
        if not results:
            self._record_poll(reader, None)
            return
        for polled, payloads in zip(results, call.payloads, strict=False):
            self._record_poll(reader, polled, payloads)
            if polled.iteration is not None and polled.transformed is None:
                return  # it holds this iteration, which any further results repeat

    def _on_polled(self, reader: ReaderState, _: ActorFuture, polled: PollResult | None) -> None:
        self._record_poll(reader, polled)

    def _on_copied(self, reader: ReaderState, _: ActorFuture, result: ReadResult) -> None:
        self.status.note_progress()
        self.in_flight.record_copied(reader.name, result)

    def _on_transformed(
        self, reader: ReaderState, call: ActorFuture, result: TransformResult
    ) -> None:
        self.status.note_progress()
        self.in_flight.record_transformed(reader.name, result, self._unpack(result, call.payloads))
        if result.polled:
            self._record_poll(reader, result.next_poll)

    def _unpack(self, result: TransformResult, payloads: Sequence[Any]) -> Pack:
        return packing.unpack(self._executor, result, payloads, known=self._known_pieces)

    # ------------------------------------------------------------ membership

    def admit(self, name: str) -> None:
        """Add an actor. On a running stream it receives boxes once it is in sync."""
        reader = self._spawn(name)
        reader.joined_late = self.in_flight.begun

    def dismiss(self, name: str) -> None:
        """Remove an actor after it has processed its assigned boxes, so that no data is lost.

        It receives no further boxes unless it is the only reader.
        """
        self.readers[name].leaving = True

    def _spawn(self, name: str) -> ReaderState:
        self.readers[name] = self._calls.started(*self._start(name))
        return self.readers[name]

    def _retire(self, reader: ReaderState) -> None:
        """Disconnect and stop a dismissed actor that has finished its boxes."""
        del self.readers[reader.name]
        self._journal.write("transform/leave", node=reader.name)
        self._calls.retire(reader)

    def _kill(self, reader: ReaderState, error: BillowError | None = None) -> None:
        del self.readers[reader.name]
        self._dispatcher.forget(reader.call)
        if error is None:
            self._executor.kill(reader.node)
        else:
            self._driver.lost(reader.node, error, counts=False)

    # ------------------------------------------------------------ faults

    def watch(self) -> None:
        """Notice a stall, and readers that came too late for the stream."""
        self.stream_join.watch()
        if self.status.over() and not len(self.in_flight):
            self.in_flight.hold_out_last()
        requesting = readers.any_requesting(self.readers.values(), begun=self.in_flight.begun)
        self.status.check_stall(
            asked=requesting,
            last_iteration=self._newest_seen(),
            may_be_slow=self.stream_join.connected(),
        )
        for reader in list(self.readers.values()):
            if reader.call is None:
                continue
            if self._nothing_left() and not reader.opened:
                self._kill(reader)  # it started after the stream was gone
                self._update_status()

    def lose(self, reader: ReaderState, error: BillowError) -> None:
        """Replace a failed actor, and reassign the boxes that other readers can still reach."""
        if self.readers.get(reader.name) is not reader:
            return  # already replaced
        self._kill(reader, error)
        if reader.handshaking and not self.in_flight.begun:
            self.handshake_failure = (
                f"{reader.name} died while connecting, which can crash the writer"
            )
        is_replaced = not (self.status.over() or self._nothing_left() or reader.leaving)
        rereads = is_replaced and self._can_reread
        if not rereads:
            for lease in readers.pending_leases(self.readers.values()):
                lease.lost.setdefault(reader.name, str(error))
        candidates = readers.takeover_candidates(self.readers.values())
        self._leases.forget_deal()
        self.in_flight.reassign(
            reader.name,
            str(error),
            positions={name: other.position for name, other in candidates.items()},
            hosts={name: other.host for name, other in candidates.items()},
            rereads=rereads,
        )
        self._driver.restarts.note(reader.name, error)
        if is_replaced:
            self.admit(reader.name)
        self._dispatch_reads()  # iterations that others hold may have been waiting for it
        self._update_status()

    def _on_failed(self, reader: ReaderState, call: ActorFuture, error: BillowError) -> None:
        """Handle a failed call: either the actor died or it could not read the stream."""
        if call.method == "open":
            self._on_open_failed(reader, call, error)
        elif call.method in ("poll", "poll_and_transform") and isinstance(error, DataError):
            self._skip_unreadable(reader, error)
        else:
            self._replace_or_raise(reader, error)

    def _on_open_failed(self, reader: ReaderState, call: ActorFuture, error: BillowError) -> None:
        final_state = self.status.producer_state or self.status.state
        if final_state in OVER and self.opened():  # it reconnected after the stream was over
            reader.state = final_state
            reader.note_opened()
            self.in_flight.lose_skipped(reader.name, None)
            self._update_status()
            return
        if isinstance(error, StreamBroken):  # the contact is stale, or the writer was just lost
            self.refusal = str(error)
            if isinstance(error, StaleContact):
                reader.stale = reader.tried
            refused_s = reader.note_refusal()
            if self.opened() and refused_s > self._open_deadline_s:
                self._replace_or_raise(reader, error)
            return
        overdue = not self._foreign and time.monotonic() - call.made_at > self._open_deadline_s
        hung = isinstance(error, StreamTimeout) or (overdue and isinstance(error, NodeLost))
        if hung and self._live and not self.iterations:
            raise StreamTimeout(  # a replacement would hang too
                f"Stream '{self.stream}': {reader.name} tried to connect, but "
                f"{explain_hang(self._open_deadline_s)} Producer status: "
                f"{self._describe_producer()}."
            )
        self._replace_or_raise(reader, error)

    def _skip_unreadable(self, reader: ReaderState, error: DataError) -> None:
        reader.unreadable_total += 1
        order = self.in_flight.order
        is_new = reader.unreadable_total > order.unreadable_count  # to all readers
        if is_new and str(error) != self._last_skipped:
            self._last_skipped = str(error)
            log.warning("Skipping an output: %s", error)
        order.unreadable(reader.unreadable_total)
        self._calls.skip_unreadable(reader, error)

    def _replace_or_raise(self, reader: ReaderState, error: BillowError) -> None:
        """Replace an actor, unless any other would fail too: by the config, or from the start."""
        if isinstance(error, ConfigError) or not (self.iterations or isinstance(error, NodeLost)):
            raise error
        self.lose(reader, error)
