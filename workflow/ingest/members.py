"""Ingest an ensemble: transform actors read the members, and the driver orders their outputs.

    member ─▶ its transform actor ─description─▶ multiplexer ─number─▶ that actor ─▶ samples

If an actor dies, its members start again. Outputs that were numbered but not yet transformed are
then taken from the new attempt, provided that it repeats them exactly.
"""

from __future__ import annotations

import itertools
import math
import os
import time
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.config.loader import Config
from workflow.config.source import SourceConfig
from workflow.ensemble.feeds import MakeFeed, Output
from workflow.ensemble.history import write_published
from workflow.ensemble.multiplexer import Multiplexer, Published
from workflow.errors import BillowError, NodeLost
from workflow.ingest import packing
from workflow.ingest.coordinator import IngestCoordinator
from workflow.ingest.member_actor import POLL_S, FeedNews, Held, Orders, Reply, Take, Ticket
from workflow.ingest.readers import ReaderState, log_survey
from workflow.runtime.dispatcher import STARTUP_S, DriverContext
from workflow.runtime.executor import ActorFuture
from workflow.state.journal import Journal
from workflow.types import StreamState

WAIT_S = 0.05  # for which an actor polls its feeds in one call


class MemberStream:
    """The merged stream of an ensemble, which keeps a journal like a producer.

    Attributes:
        failure: Why the ensemble was given up, or "".
    """

    def __init__(self, members: Multiplexer, journal: Journal, *, epoch: int) -> None:
        self.members, self._journal, self._began = members, journal, time.monotonic()
        self.state, self.failure = StreamState.RUNNING, ""
        journal.write("producer/start", pid=os.getpid(), ranks=[], epoch=epoch)

    def actors(self, config: Config) -> int:
        """Return the number of transform actors. One that computes members has one at a time."""
        ensemble = config.source.ensemble
        assert ensemble is not None
        running = min(ensemble.concurrency, ensemble.size)
        return running if self.members.in_feeds else config.transforms.count

    def poll(self) -> Published | None:
        """Return the next iteration, if there is one yet."""
        if self.state is not StreamState.RUNNING:
            return None
        try:
            published = self.members.poll()
        except BillowError as e:
            self.state, self.failure = StreamState.PRODUCER_LOST, str(e)
            return None
        if published is not None:
            boxes, wall_s = published.output.content.written_boxes, time.monotonic() - self._began
            write_published(self._journal, published.number, boxes, wall_s=wall_s)
        elif self.members.done:
            self.state = StreamState.ENDED
            self._journal.write("producer/end", value="ended")
        return published

    def catch_up(self, index: int) -> bool:
        """See `Multiplexer.catch_up`."""
        try:
            return self.state is StreamState.RUNNING and self.members.catch_up(index)
        except BillowError as e:
            self.state, self.failure = StreamState.PRODUCER_LOST, str(e)
            return False

    def close(self) -> None:
        """End all members."""
        self.members.close()
        self._journal.close()


@dataclass(eq=False)
class RemoteFeed:
    """The driver's side of a `Feed` in an actor."""

    actor: str
    pid: int | None
    outputs: deque[Output] = field(default_factory=deque)
    held: int = 0  # outputs in the actor, whether or not they were published
    last: StreamState = StreamState.RUNNING
    failure: str = ""
    empty_at: float = 0.0
    closed: bool = False

    def poll(self) -> Output | None:
        if self.failure and not self.outputs:
            raise NodeLost(self.failure)
        if not (self.held or self.reads()):
            self.empty_at = time.monotonic()
        return self.outputs.popleft() if self.outputs else None

    def state(self) -> StreamState:
        """Report the end only when no output can be lost any more."""
        return StreamState.RUNNING if self.held else self.last

    def close(self) -> None:
        self.closed = True

    def note(self, news: FeedNews, asked_at: float) -> None:
        self.outputs += news.outputs
        self.held += len(news.outputs)
        self.last, self.failure = news.state, news.failure
        self.empty_at = self.empty_at if self.held else asked_at

    def reads(self) -> bool:
        return not self.failure and self.last in (StreamState.RUNNING, StreamState.STALLED)


@dataclass(frozen=True)
class _Owed:
    """A published output without a result. `reader` is the actor that it was assigned to."""

    published: Published
    take: Take
    reader: str


class MemberIngest(IngestCoordinator):
    """Takes the place of the `IngestCoordinator`'s dealing, and receives its other arguments."""

    def __init__(
        self,
        driver: DriverContext,
        *,
        merged: MemberStream,
        source: SourceConfig,
        inline: bool,
        **arguments: Any,
    ) -> None:
        super().__init__(driver, **arguments)
        assert source.ensemble is not None
        self._merged, self._queue = merged, source.stream.queue
        self._computes = merged.members.in_feeds
        self._output_s = (source.ensemble.timeout_s or math.inf) if self._computes else 0.0
        self._wait_s = POLL_S if inline else WAIT_S
        self._feeds: dict[int, RemoteFeed] = {}
        self._numbers = itertools.count()
        self._published_at, self._quiet_s = time.monotonic(), source.stream.silence_s
        self._orders: dict[str, Orders] = {}  # for the next call, by actor
        self._taking: dict[Ticket, _Owed] = {}
        self._missing: dict[tuple[int, int], _Owed] = {}  # by member and position
        merged.members.open_feed, merged.members.on_repeated = self._open_feed, self._repeated

    def turn(self) -> None:
        """Publish outputs as far as there is room, and give work to idle actors."""
        for reader in self.readers.values():
            if self.contact is not None and reader.may_open():
                self._ask(reader, self._opened, "open", self.stream, self.contact)
        if not all(reader.opened or reader.newcomer for reader in self.readers.values()):
            return
        for index in {index for index, _ in self._missing}:
            if not self._merged.catch_up(index):
                for key in [key for key in self._missing if key[0] == index]:
                    self._give_up_on(self._missing.pop(key), "its member did not repeat it")
        for _ in range(len(self._feeds) + 1):  # a member that ends gives way to the next
            while not self._missing and self.under_way.room():
                if (published := self._merged.poll()) is None:
                    break
                self._assign(published)
            if not any(feed.closed for feed in self._feeds.values()):
                break
            self._close_feeds()
        if self._merged.state is not StreamState.RUNNING:
            self.standing.say(self._merged.state, self.under_way.newest)
        for reader in self.readers.values():
            if reader.opened and reader.call is None:
                self._exchange(reader)

    def watch(self) -> None:
        """Note a stall. Every call has its own timeout."""
        self.standing.listen(asked=self.under_way.room(), last_iteration=self.under_way.newest)
        for reader in [*self.readers.values()]:
            if not reader.opened and self._inbox.silent_s(reader.call) > STARTUP_S:
                self.lose(reader, NodeLost(f"it did not start within {STARTUP_S:g} s"))

    def waiting_for(self) -> str:
        """Describe the member that holds up the stream, if it is stalled."""
        if time.monotonic() - self._published_at < self._quiet_s or not self.under_way.room():
            return ""
        member = self._merged.members.waiting_for()
        return member and f"the ensemble is stalled: {member}"

    def lose(self, reader: ReaderState, error: BillowError) -> None:
        """Replace an actor. Its members fail, so that the multiplexer starts them again."""
        if self.readers.get(reader.name) is not reader:
            return
        self._drop(reader)
        self._journal.write("transform/lost", node=reader.name, why=str(error))
        self._orders.pop(reader.name, None)
        own = {n: feed for n, feed in self._feeds.items() if feed.actor == reader.name}
        for feed in own.values():
            feed.actor, feed.failure = "", str(error)
            feed.outputs.clear()
        for ticket in [ticket for ticket in self._taking if ticket.feed in own]:
            owed = self._taking.pop(ticket)
            if own[ticket.feed].closed:
                self._give_up_on(owed, str(error))
            else:
                self._missing[owed.published.member.index, owed.published.position] = owed
        if not (self._computes and own and reader.opened):  # else it counts against a member
            self._restarts.note(reader.name, str(error))
        if not self.standing.over():
            self._spawn(reader.name).newcomer = True

    # ------------------------------------------------------------ feeds

    def _open_feed(self, member: int, make: MakeFeed) -> RemoteFeed:
        load = dict.fromkeys(self.readers, 0)
        for feed in self._feeds.values():
            if feed.actor and not feed.closed:
                load[feed.actor] += 1
        actor, number = min(load, key=lambda name: (load[name], name)), next(self._numbers)
        self._orders_of(actor).opens[number] = make
        pid = self.readers[actor].node.pid if self._computes else None
        feed = self._feeds[number] = RemoteFeed(actor, pid)
        return feed

    def _close_feeds(self) -> None:
        needed = {ticket.feed for ticket in self._taking}
        for number in [n for n, feed in self._feeds.items() if feed.closed and n not in needed]:
            if actor := self._feeds.pop(number).actor:
                self._orders_of(actor).opens.pop(number, None)
                self._orders_of(actor).closes.append(number)

    def _orders_of(self, actor: str) -> Orders:
        return self._orders.setdefault(actor, Orders())

    # ------------------------------------------------------------ outputs

    def _assign(self, published: Published) -> None:
        held: Held = published.output.content
        number, reader = published.number, self.readers[self._feeds[held.ticket.feed].actor]
        answer = {**held.facts, "iteration": number, "position": number, "member": published.member}
        self._published_at = time.monotonic()
        self.standing.news()
        self.standing.say(StreamState.RUNNING, number)
        reader.seen = number
        iteration = self.under_way.deal(answer, {reader.name: reader.host})
        take = Take(
            held.ticket,
            number,
            published.member,
            published.parameters,
            iteration.waiting.get(reader.name, []),
            iteration.shards,
            self.under_way.slots(reader.name, number),
        )
        self._order(_Owed(published, take, reader.name))

    def _order(self, owed: _Owed) -> None:
        self._taking[owed.take.ticket] = owed
        self._orders_of(self._feeds[owed.take.ticket.feed].actor).takes.append(owed.take)

    def _repeated(self, member: int, position: int, output: Output) -> None:
        """Use an output of a new attempt if the first was lost, or else free it."""
        ticket, owed = output.content.ticket, self._missing.pop((member, position), None)
        if owed is not None and owed.published.output.digest == output.digest:
            self._order(_Owed(owed.published, owed.take._replace(ticket=ticket), owed.reader))
            return
        if owed is not None:
            self._give_up_on(owed, "its member did not repeat it")
        self._feeds[ticket.feed].held -= 1
        self._orders_of(self._feeds[ticket.feed].actor).discards.append(ticket)

    def _give_up_on(self, owed: _Owed, why: str) -> None:
        self.under_way.give_up(owed.reader, owed.take.number, why)

    # ------------------------------------------------------------ calls

    def _exchange(self, reader: ReaderState) -> None:
        orders = self._orders.pop(reader.name, Orders())
        feeds = [f for f in self._feeds.values() if f.actor == reader.name and f.reads()]
        if not orders and (self.standing.over() or all(f.held >= self._queue for f in feeds)):
            return
        payloads = sum(self._packs + take.slots for take in orders.takes)
        call = self._host.call(reader.node, "exchange", orders, self._wait_s, payloads=payloads)
        within_s = self._silent_s * (1 + len(orders.takes) + len(feeds) * (not self._computes))
        within_s += self._open_deadline_s * len(orders.opens) * (not self._computes)
        reader.call = self._inbox.expect(
            call,
            partial(self._exchanged, reader, call, orders),
            partial(self._not_exchanged, reader),
            within_s=self._output_s + within_s * (bool(orders.takes) or not self._computes),
        )

    def _exchanged(
        self, reader: ReaderState, call: ActorFuture, orders: Orders, reply: Reply
    ) -> None:
        reader.call, first = None, 0
        self._warn(reader, reply.warnings)
        self.under_way.idle_s += reply.polled_s
        for take, receipt in zip(orders.takes, reply.receipts, strict=True):
            owed, last = self._taking.pop(take.ticket), first + self._packs + take.slots
            self._feeds[take.ticket.feed].held -= 1
            packs = packing.unpack(self._host, receipt, call.payloads[first:last], self._packs)
            log_survey(self._journal, receipt)
            self.under_way.took(owed.reader, receipt, packs)
            first = last
        for number, news in reply.news.items():
            if number in self._feeds:
                self._feeds[number].note(news, call.made_at)

    def _not_exchanged(self, reader: ReaderState, error: BillowError) -> None:
        reader.call = None
        if not isinstance(error, NodeLost):
            raise error
        self.lose(reader, error)
