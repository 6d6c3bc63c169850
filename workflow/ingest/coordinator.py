"""Intake: the transform actors of a run, what they are asked, and what becomes of them.

Every actor reads the whole stream's metadata. For each iteration the first actor to see it fixes
the deal (who is a member at that moment; workflow/ingest/in_flight.py), so all actors agree without
talking. Actors come, go and die while the stream runs:

- The engine lets a newcomer in at a later step than the one that the others are at. It is a member
  once it is level with them: an iteration that it sees before they do is held until they come to
  it, and of one that was dealt without it, it takes nothing.
- When one is gone, what it was dealt and others have yet to come to is dealt to them; the rest of
  what it was dealt is counted lost. It is replaced.
- One that does not answer is taken down: a frozen reader stalls the simulation.
- The only one gets all boxes anyway: it takes them unasked, several iterations to a call.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from workflow.config.schema import TransformsConfig
from workflow.errors import BillowError, DataError, NodeLost, StreamBroken, StreamTimeout
from workflow.ingest import readers
from workflow.ingest.in_flight import InFlight, InFlightIteration
from workflow.ingest.readers import LOOK_S, STUCK_S, ReaderState
from workflow.ingest.stream_join import SecondaryStream, StreamJoin
from workflow.protocols import Assignment
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.streams.contact import Contact, explain_hang
from workflow.streams.presence import adios_version
from workflow.streams.status import OVER, StreamStatus
from workflow.types import StreamState


class IngestCoordinator:
    """Drives the transform actors; `ready` fills with finished iterations, in order."""

    def __init__(
        self,
        driver: DriverContext,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        transforms: TransformsConfig,
        assignment: Assignment,
        live: bool,
        silence_s: float,
        shards: int,
        held_out_every: int,
        open_deadline_s: float,
        sign_of_life: Callable[[], str],
        partners: Sequence[SecondaryStream] = (),
        foreign: bool = False,
    ) -> None:
        self._host, self._inbox = driver.host, driver.inbox
        self._ledger = driver.ledger
        self._journal, self._restarts = driver.journal, driver.restarts
        self._start, self._open_deadline_s = start, open_deadline_s
        self._sign_of_life = sign_of_life  # of the producer, in words
        self._live = live  # nothing is left of the stream when its producer is gone
        self._names = [f"transform-{i}" for i in range(transforms.count)]
        self._silent_s = transforms.silent_s
        self.readers: dict[str, ReaderState] = {}
        self.under_way = InFlight(
            driver.ledger,
            driver.journal,
            assignment=assignment,
            transforms=transforms,
            shards=shards,
            held_out_every=held_out_every,
            foreign=foreign,
        )
        deadlines = {"silent_s": transforms.silent_s, "open_deadline_s": open_deadline_s}
        self.matching = StreamJoin(driver, self.under_way, partners, **deadlines)
        self.standing = StreamStatus(driver.journal, silence_s=silence_s)
        self.contact: Contact | None = None  # how the stream is reached, once that is known
        self.refused = ""  # why nobody could open it, last
        self.hurt = ""  # why the writer may hang or be gone, though it had not begun
        self._away = False

    @property
    def ready(self) -> deque[InFlightIteration]:
        return self.under_way.ready

    @property
    def iterations(self) -> int:
        return self.under_way.iterations

    @property
    def stream(self) -> str:
        return self.under_way.stream

    # ------------------------------------------------------------ the stream

    def join(self, stream: str) -> None:
        """Leave the old stream for another one; actors that are not there yet are started.

        They open it once `reach` says how. What they still answer about the old one is of no
        interest: a goodbye that comes late ends nothing.
        """
        self.contact, self.refused = None, ""
        self.standing.begin(stream)
        self._away = self.iterations > 0
        self.under_way.begin(stream)
        self.matching.begin()
        for reader in self.readers.values():
            reader.reset()  # all, before the loss of one has the new stream judged by the old
        for reader in list(self.readers.values()):
            if reader.call is None or reader.node.pid is None:  # idle, or being started
                continue
            if time.monotonic() - reader.call.made_at > STUCK_S:
                why = f"it hung in '{reader.call.method}' when its stream was lost"
                self.lose(reader, NodeLost(why))
                continue
            self._inbox.forget(reader.call)
            reader.call = None
        for name in [name for name in self._names if name not in self.readers]:
            self._spawn(name)
        self.hurt = ""

    def reach(self, contact: Contact) -> None:
        """The stream is reached so, from now on."""
        self.contact = contact
        for reader in self.readers.values():
            reader.try_at = 0.0

    def opened(self) -> bool:
        """Whether an actor is, or was, in this epoch's stream."""
        return any(reader.opened for reader in self.readers.values())

    def opening(self) -> bool:
        """Whether actors are being started, or are at it."""
        methods = [r.call.method for r in self.readers.values() if r.call is not None]
        return "open" in methods or (self.contact is not None and "start" in methods)

    def away(self) -> bool:
        """Whether a lost producer has not sent anything again yet."""
        return self._away

    def give_up(self, state: StreamState = StreamState.PRODUCER_LOST) -> None:
        """The stream is over, though its readers have not heard of it."""
        for reader in self.readers.values():
            self.under_way.passed(reader.name, None)
            reader.state, reader.held = state, None
        self.standing.say(state, self._last())

    def leave(self) -> dict[str, ActorFuture]:
        """Have every actor leave the stream; answers to earlier calls are of no interest."""
        calls = readers.disconnect_all(self.readers.values(), self._host, self._inbox)
        return calls | self.matching.leave()

    def over(self) -> bool:
        """Whether the stream has come to an end, of either kind, and all of it was handed on."""
        return self.standing.over() and not len(self.under_way)

    # ------------------------------------------------------------ who reads

    def admit(self, name: str) -> None:
        """One more actor: in a stream that runs, it gets its share as soon as it is level."""
        self._spawn(name).newcomer = self.under_way.begun

    def dismiss(self, name: str) -> None:
        """Have an actor leave while the stream runs, when it has taken what it was dealt.

        It is dealt nothing more, unless nobody else is there. Nothing is lost by it.
        """
        self.readers[name].leaving = True

    def turn(self) -> None:
        """Give idle actors something to do, if there is room for what they bring."""
        for reader in self.readers.values():
            if self.contact is not None and reader.may_open():
                late = self._live and self.under_way.begun
                reader.at_door = self._live and not late
                contact = replace(self.contact, late=late)
                self._ask(reader, self._opened, "open", self.stream, contact)
        missing = readers.awaiting_readers(self.readers.values(), live=self._live)
        empty = readers.all_idle(self.readers.values(), live=self._live)
        self.matching.turn(empty=empty, over=self.standing.over())
        if missing and not self.under_way.begun and not self.refused:
            return  # the first iteration is dealt when all are there
        self._go_on()
        for reader in list(self.readers.values()):
            if not reader.opened or reader.call is not None or reader.held is not None:
                continue
            if (due := self.matching.due(reader.name)) is not None:
                payloads = self.under_way.shards + 1
                self._ask(reader, self._took, "make", *due, payloads=payloads)
            elif reader.leaving and not self.under_way.waits_for(reader.name):
                self._depart(reader)
            elif reader.runs_on(self.readers) and (most := self.under_way.run_on()):
                size = {"most": most, "payloads": self.under_way.shards + 1}
                call = self._host.gather(reader.node, "look_and_take", wait_s=LOOK_S, **size)
                self._expect(reader, self._ran_on, call)
            elif reader.state is None and self.matching.may_look(reader):
                self._ask(reader, self._looked, "look", wait_s=self.matching.patience_s())

    def watch(self) -> None:
        """Take down an actor that does not answer: a frozen reader stalls the simulation."""
        now = time.monotonic()
        self.matching.watch()
        asked = readers.any_requesting(self.readers.values(), begun=self.under_way.begun)
        self.standing.listen(asked=asked, last_iteration=self._last())
        for reader in list(self.readers.values()):
            if reader.call is None:
                continue
            if self._nothing_left() and not reader.opened:
                self._drop(reader)  # it came too late
                self._stream_state()
                continue
            if reader.call.method == "open" and self.under_way.begun:
                continue  # it is let in at the writer's next step, whenever that is
            starting = reader.call.method in ("start", "open")
            limit_s = self._silent_s + (self._open_deadline_s if starting else 0.0)
            if now - reader.call.made_at > limit_s:
                self.lose(reader, NodeLost(f"silent for more than {limit_s:g} s"))

    def lose(self, reader: ReaderState, error: BillowError) -> None:
        """An actor is gone: the others take over what they have yet to come to; it is replaced."""
        if self.readers.get(reader.name) is not reader:
            return  # it is replaced already
        self._drop(reader)
        self._journal.write("transform/lost", node=reader.name, why=str(error))
        if reader.at_door and not self.under_way.begun:
            self.hurt = f"{reader.name} died while it was let in, which may take the writer with it"
        heirs = readers.takeover_candidates(self.readers.values())
        self.under_way.hand_over(
            reader.name,
            str(error),
            seen={name: heir.position for name, heir in heirs.items()},
            hosts={name: heir.host for name, heir in heirs.items()},
        )
        self._restarts.note(reader.name, str(error))
        if not (self.standing.over() or self._nothing_left()) and not reader.leaving:
            self.admit(reader.name)
        self._go_on()  # what others hold may have waited for it
        self._stream_state()

    # ------------------------------------------------------------ inside

    def _nothing_left(self) -> bool:
        """Whether the producer's process is gone, and with it all that its stream still had."""
        return self._live and self.standing.producer_state in OVER

    def _drop(self, reader: ReaderState) -> None:
        del self.readers[reader.name]
        self._inbox.forget(reader.call)
        self._host.kill(reader.node)

    def _depart(self, reader: ReaderState) -> None:
        """It has taken all that it was dealt: it closes the stream, and then it is taken down."""
        del self.readers[reader.name]
        self._journal.write("transform/leave", node=reader.name)
        readers.retire_reader(reader, self._host, self._inbox, within_s=self._silent_s)

    def _ask(
        self,
        reader: ReaderState,
        take: Callable[[ReaderState, Any], None],
        method: str,
        *arguments: Any,
        payloads: int = 0,
        wait_s: float = 0.0,
    ) -> None:
        reader.empty = reader.empty and method == "look"
        call = self._host.call(reader.node, method, *arguments, payloads=payloads, wait_s=wait_s)
        self._expect(reader, take, call)

    def _expect(
        self, reader: ReaderState, take: Callable[[ReaderState, Any], None], call: ActorFuture
    ) -> None:
        reader.call = self._inbox.expect(
            call, partial(take, reader), partial(self._failed, reader, call)
        )

    def _spawn(self, name: str) -> ReaderState:
        node, call = self._start(name)
        reader = self.readers[name] = ReaderState(name=name, node=node)
        self._expect(reader, self._started, call)
        return reader

    def _started(self, reader: ReaderState, about: Mapping[str, Any]) -> None:
        reader.node.pid, reader.node.host = about["pid"], about["host"]
        reader.host = about["host"]
        self._journal.write(
            "transform/join", node=reader.name, pid=about["pid"], host=about["host"]
        )
        reader.call = None

    def _opened(self, reader: ReaderState, answer: Mapping[str, Any]) -> None:
        reader.call, reader.opened, reader.refused_at, reader.at_door = None, True, None, False

    def _failed(self, reader: ReaderState, call: ActorFuture, error: BillowError) -> None:
        """A call failed: the actor died, or it says in words why the stream cannot be read."""
        reader.call = None
        over = self.standing.producer_state or self.standing.state
        if call.method == "open" and over in OVER and self.opened():
            reader.state, reader.opened = over, True  # it came back to a stream that is over
            self._stream_state()
            return
        if call.method == "open" and isinstance(error, StreamBroken):
            self._refuse(reader, error)
            return
        hung_s = time.monotonic() - call.made_at
        hung = isinstance(error, StreamTimeout) or hung_s > self._open_deadline_s
        if self._live and not self.iterations and call.method == "open" and hung:
            raise StreamTimeout(  # it would hang again
                f"stream '{self.stream}': {reader.name} asked to be let in, and "
                f"{explain_hang(hung_s, adios_version())} The producer's last sign of life: "
                f"{self._sign_of_life()}."
            )
        if not self.iterations and not isinstance(error, NodeLost):
            raise error
        if call.method in ("look", "look_and_take") and isinstance(error, DataError):
            reader.unreadable += 1
            reader.unreadable_total += 1
            self.under_way.order.unreadable(reader.unreadable_total)
            readers.skip_bad_step(reader.name, reader.unreadable, error, self._journal)
            return
        self.lose(reader, error)

    def _refuse(self, reader: ReaderState, error: StreamBroken) -> None:
        """Nobody answers there: the contact is stale, or the writer was just lost. Try again."""
        self.refused, refused_s = str(error), reader.turned_away()
        if self.opened() and refused_s > self._open_deadline_s:
            if not self.iterations:
                raise error
            self.lose(reader, error)

    # ------------------------------------------------------------ iterations

    def _looked(
        self, reader: ReaderState, answer: Mapping[str, Any] | None, packs: tuple[Any, ...] = ()
    ) -> None:
        reader.call, reader.empty = None, answer is None or "iteration" not in answer
        if answer is None:
            return
        self._ledger.reader_counted(self.stream, answer["boxes_seen"])
        if "iteration" in answer:
            self.standing.news()
            self.standing.say(StreamState.RUNNING, self._last())
            reader.position = self.under_way.arrived(answer)
            self.under_way.passed(reader.name, reader.position)
            reader.seen, reader.unreadable = answer["iteration"], 0
            if "receipt" in answer:
                readers.log_survey(self._journal, answer["receipt"])
                self.under_way.took_all(reader.name, reader.host, answer, packs)
                return
            reader.held, reader.held_at = answer, time.monotonic()
            self._go_on()
            return
        state = StreamState(answer["state"])
        if state is StreamState.STALLED:
            self.standing.say(state, self._last())
        elif state is not StreamState.RUNNING:
            reader.state = state
            self.under_way.passed(reader.name, None)
            self._go_on()
            self._stream_state()

    def _ran_on(self, reader: ReaderState, answers: Sequence[Mapping[str, Any]] | None) -> None:
        """What the only reader took of its own accord, in order."""
        assert reader.call is not None
        for answer, packs in zip(answers or (None,), reader.call.payloads, strict=False):
            self._looked(reader, answer, packs)

    def _go_on(self) -> None:
        """Have the actors that hold an iteration take of it what they are dealt."""
        holding = [r for r in self.readers.values() if r.held is not None]
        for reader in sorted(holding, key=lambda r: r.position):
            assert reader.held is not None
            repeat = self.under_way.order.is_repeat(reader.position)
            if not repeat and self.under_way.is_new(reader.seen):
                if not readers.can_assign(reader, self.readers.values()):
                    continue
                members = readers.members(reader.position, self.readers.values())
                self.under_way.deal(reader.held, members)
                self.matching.settle()  # of what has no partner nothing is read
                self._away = False
            hosts = {r.name: r.host for r in self.readers.values()}
            boxes, shards, held_out = self.under_way.share(reader.held, reader.name, hosts)
            boxes = [] if repeat else boxes
            reader.held, reader.level = None, True
            if self.matching.partners:
                waiting = [it.number for it in self.under_way.pending()]
                self._ask(reader, self._took, "copy", reader.seen, boxes, waiting)
                continue
            on = self.matching.may_look(reader) and not reader.runs_on(self.readers)
            self._ask(
                reader,
                self._took,
                "take",
                reader.seen,
                boxes,
                shards,
                held_out,
                on,
                payloads=self.under_way.shards + 1,
            )

    def _took(self, reader: ReaderState, receipt: Mapping[str, Any]) -> None:
        call, reader.call = reader.call, None
        assert call is not None
        self.standing.news()
        readers.log_survey(self._journal, receipt)
        if call.method == "copy":
            self.under_way.has_copied(reader.name, receipt)
        else:
            self.under_way.took(reader.name, receipt, call.payloads)
        if "next" in receipt:
            self._looked(reader, receipt["next"])

    # ------------------------------------------------------------ the stream's state

    def _stream_state(self) -> None:
        states = {r.state for r in self.readers.values() if r.opened}
        if not self.readers and self._nothing_left():
            states = {self.standing.producer_state}  # nobody was left to see it
        self.standing.judge(states, self._last())

    def _last(self) -> int:
        """The newest iteration that a reader has seen; -1 without one."""
        return max(((r.position, r.seen) for r in self.readers.values()), default=(-1, -1))[1]
