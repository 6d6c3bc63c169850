"""Ingest an ensemble: transform actors read the members, and the driver orders their outputs.

    member ─▶ its transform actor ─description─▶ multiplexer ─number─▶ that actor ─▶ samples

If an actor dies, its members start again. Outputs that were numbered but not yet transformed are
then taken from the new attempt, provided that it repeats them exactly.
"""

from __future__ import annotations

import itertools
import math
import time
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from workflow.config.source import SourceConfig
from workflow.data.arrays.stored import LARGE_BYTES
from workflow.data.types import StreamState
from workflow.errors import BillowError, NodeLost
from workflow.ingest.actors.member_actor import QUICK_S
from workflow.ingest.ensemble.feeds import MakeFeed, Output
from workflow.ingest.ensemble.multiplexer import Published
from workflow.ingest.messages import (
    HeldOutput,
    MemberRequest,
    MemberResult,
    OutputId,
    OutputRequest,
)
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.ingest.scheduling.in_flight import InFlight
from workflow.ingest.scheduling.member_stream import MemberStream, RemoteFeed
from workflow.ingest.scheduling.readers import ReaderState
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture
from workflow.runtime.waits import with_start
from workflow.streams.openpmd.bursts import MOST_OUTPUTS

WAIT_S = 0.05  # for which an actor polls its feeds in one call
MAX_BACKLOG = 128  # times `transforms.prefetch`
NOT_REPEATED = "its member did not repeat it"


@dataclass(frozen=True)
class _PendingOutput:
    """A published output without a result. `reader` is the actor that it was first assigned to."""

    published: Published
    request: OutputRequest
    reader: str


class MemberIngest(IngestCoordinator):
    """A coordinator that gives each output to the actor that holds it, in place of an assignment.

    Args:
        merged: The ensemble's stream. Its feeds are opened in the actors from now on.
        source: The ensemble's timeout, and the number of outputs to hold of each member.
        inline: Whether the actors run in the driver's thread.
        backlog: Whether more small outputs than the prefetch limit may wait for replay. Training
            then continues while the processes of the next members start, and a burst of outputs
            is transformed in one call.
        driver, in_flight, **arguments: See `IngestCoordinator`.
    """

    def __init__(
        self,
        driver: DriverContext,
        in_flight: InFlight,
        *,
        merged: MemberStream,
        source: SourceConfig,
        inline: bool,
        backlog: bool = False,
        **arguments: Any,
    ) -> None:
        super().__init__(driver, in_flight, **arguments)
        assert source.ensemble is not None
        self._merged = merged
        self._queue = source.stream.queue
        self._silence_s = source.stream.idle_timeout_s
        self._actors_compute = merged.members.in_feeds  # rather than read other processes' output
        self._output_timeout_s = (source.ensemble.timeout_s or math.inf) + MOST_OUTPUTS * QUICK_S
        self._wait_s = 0.0 if inline else WAIT_S  # the inline executor does the waiting
        longest = MOST_OUTPUTS if self._actors_compute else MAX_BACKLOG
        self._backlog = longest if backlog else 1
        self._feeds: dict[int, RemoteFeed] = {}
        self._feed_numbers = itertools.count()
        self._published_at = time.monotonic()
        self._requests: dict[str, MemberRequest] = {}  # for the next call, by actor
        self._transforming: dict[OutputId, _PendingOutput] = {}
        self._to_repeat: dict[tuple[int, int], _PendingOutput] = {}  # by member and position
        merged.members.delegate_feeds(self._open_feed, self._on_repeated)

    def turn(self) -> None:
        """Publish outputs as far as there is room, and give work to idle actors."""
        self.in_flight.turn()
        for reader in self.readers.values():
            if self.contact is not None and reader.may_open():
                self._call_open(reader, self.contact)
        if not all(reader.opened or reader.joined_late for reader in self.readers.values()):
            return
        self._catch_up()
        for _ in range(len(self._feeds) + 1):  # a member that ends gives way to the next
            self._publish()
            if not any(feed.closed for feed in self._feeds.values()):
                break
            self._close_feeds()
        if self._merged.state is not StreamState.RUNNING:
            self.status.set_state(self._merged.state, self.in_flight.newest)
        for reader in self.readers.values():
            if reader.opened and reader.call is None:
                self._exchange(reader)

    def watch(self) -> None:
        """Notice a stall."""
        self.status.check_stall(
            asked=self.in_flight.has_room(), last_iteration=self.in_flight.newest
        )

    def waiting_for(self) -> str:
        """Describe the member that has held up the stream for long, or return ""."""
        silent_s = time.monotonic() - self._published_at
        if silent_s < self._silence_s or not self.in_flight.has_room():
            return ""
        member = self._merged.members.waiting_for()
        return with_start(member, silent_s) if member else ""

    def lose(self, reader: ReaderState, error: BillowError) -> None:
        """Replace an actor. Its members fail, so that the multiplexer starts them again."""
        if self.readers.get(reader.name) is not reader:
            return  # already replaced
        self._kill(reader, error)
        self._requests.pop(reader.name, None)
        feeds = {number: feed for number, feed in self._feeds.items() if feed.actor == reader.name}
        for feed in feeds.values():
            feed.actor = ""
            feed.failure = str(error)
            feed.outputs.clear()
        for output in [output for output in self._transforming if output.feed in feeds]:
            pending = self._transforming.pop(output)
            published = pending.published
            if feeds[output.feed].closed:  # its member will not start again
                self._give_up_on(pending, str(error))
            else:
                self._to_repeat[published.member.index, published.position] = pending
        counts_against_member = self._actors_compute and feeds and reader.opened
        if not counts_against_member:
            self._driver.restarts.note(reader.name, error)
        if not self.status.over():
            self._spawn(reader.name).joined_late = True

    # ------------------------------------------------------------ feeds

    def _open_feed(self, member: int, make: MakeFeed) -> RemoteFeed:
        """Have the actor with the fewest open feeds open another."""
        load = dict.fromkeys(self.readers, 0)
        for feed in self._feeds.values():
            if feed.actor and not feed.closed:
                load[feed.actor] += 1
        actor = min(load, key=lambda name: (load[name], name))
        number = next(self._feed_numbers)
        self._next_request(actor).opens[number] = make
        pid = self.readers[actor].node.pid if self._actors_compute else None
        self._feeds[number] = RemoteFeed(actor, pid)
        return self._feeds[number]

    def _close_feeds(self) -> None:
        """Close the feeds that the multiplexer is done with, once their outputs are transformed."""
        in_use = {output.feed for output in self._transforming}
        for number, feed in list(self._feeds.items()):
            if not feed.closed or number in in_use:
                continue
            del self._feeds[number]
            if feed.actor:
                request = self._next_request(feed.actor)
                request.opens.pop(number, None)
                request.closes.append(number)

    def _next_request(self, actor: str) -> MemberRequest:
        return self._requests.setdefault(actor, MemberRequest())

    # ------------------------------------------------------------ outputs

    def _publish(self) -> None:
        """Number and assign new outputs, unless lost ones have to be repeated first."""
        while not self._to_repeat and self.in_flight.has_room(self._backlog):
            published = self._merged.poll()
            if published is None:
                return
            self._assign(published)

    def _assign(self, published: Published) -> None:
        held: HeldOutput = published.output.content
        reader = self.readers[self._feeds[held.id.feed].actor]
        number = published.number
        fitting = LARGE_BYTES // max(1, held.info.size_bytes)
        self._backlog = max(1, min(self._backlog, fitting))
        self._published_at = time.monotonic()
        self.status.note_progress()
        self.status.set_state(StreamState.RUNNING, number)
        reader.last_iteration = number
        info = replace(held.info, number=number, position=number, member=published.member)
        iteration = self.in_flight.assign(info, {reader.name: reader.host})
        transform = iteration.request_for(reader.name, self.in_flight.groups)
        transform.held_out = published.member.held_out
        request = OutputRequest(
            id=held.id,
            member=published.member,
            parameters=published.parameters,
            transform=transform,
        )
        self._request_transform(_PendingOutput(published, request, reader.name))

    def _request_transform(self, pending: _PendingOutput) -> None:
        output = pending.request.id
        self._transforming[output] = pending
        self._next_request(self._feeds[output.feed].actor).transforms.append(pending.request)

    def _catch_up(self) -> None:
        """Let members repeat the outputs that were lost, and give up on those that cannot."""
        for member in {member for member, _ in self._to_repeat}:
            if self._merged.catch_up(member):
                continue
            for key in [key for key in self._to_repeat if key[0] == member]:
                self._give_up_on(self._to_repeat.pop(key), NOT_REPEATED)

    def _on_repeated(self, member: int, position: int, output: Output) -> None:
        """Use an output of a new attempt if the first was lost, or else free it."""
        held: HeldOutput = output.content
        pending = self._to_repeat.pop((member, position), None)
        if pending is not None:
            if pending.published.output.digest == output.digest:
                request = replace(pending.request, id=held.id)
                self._request_transform(replace(pending, request=request))
                return
            self._give_up_on(pending, NOT_REPEATED)
        feed = self._feeds[held.id.feed]
        feed.held -= 1
        self._next_request(feed.actor).discards.append(held.id)

    def _give_up_on(self, pending: _PendingOutput, why: str) -> None:
        self.in_flight.give_up(pending.reader, pending.published.number, why)

    # ------------------------------------------------------------ calls

    def _exchange(self, reader: ReaderState) -> None:
        """Send an idle actor its request, or let it poll its feeds if they have room."""
        request = self._requests.pop(reader.name, MemberRequest())
        feeds = [
            feed for feed in self._feeds.values() if feed.actor == reader.name and feed.is_reading()
        ]
        has_room = any(feed.held < self._queue for feed in feeds)
        if not request and (self.status.over() or not has_room):
            return
        payloads = sum(output.transform.payloads for output in request.transforms)
        poll_s = 0.0 if request else WAIT_S
        call = self._executor.call(
            reader.node, "exchange", request, self._wait_s, payloads=payloads, wait_s=poll_s
        )
        within_s = self._exchange_timeout_s(request, len(feeds))
        self._calls.expect(reader, partial(self._on_exchanged, request), call, within_s=within_s)

    def _exchange_timeout_s(self, request: MemberRequest, feeds: int) -> float:
        """Return the timeout of a call that carries out a request and polls this many feeds."""
        transforms = sum(output.transform.timeouts for output in request.transforms)
        if not self._actors_compute:
            opening_s = self._open_deadline_s * len(request.opens)
            return self._timeout_s * (1 + transforms + feeds) + opening_s
        if not transforms:
            return self._output_timeout_s
        return self._output_timeout_s + self._timeout_s * (1 + transforms)

    def _on_exchanged(
        self, request: MemberRequest, reader: ReaderState, call: ActorFuture, result: MemberResult
    ) -> None:
        self._calls.repeat_warnings(reader, result.warnings)
        self.in_flight.idle_s += result.polled_s
        payloads = iter(call.payloads)
        for output, transformed in zip(request.transforms, result.transformed, strict=True):
            pending = self._transforming.pop(output.id)
            self._feeds[output.id.feed].held -= 1
            own = tuple(itertools.islice(payloads, output.transform.payloads))
            pack = self._unpack(transformed, own)
            self.in_flight.record_transformed(pending.reader, transformed, pack)
        for number, update in result.feeds.items():
            if number in self._feeds:
                self._feeds[number].apply(update, call.made_at)

    def _on_failed(self, reader: ReaderState, call: ActorFuture, error: BillowError) -> None:
        if call.method == "exchange" and not isinstance(error, NodeLost):
            raise error
        super()._on_failed(reader, call, error)
