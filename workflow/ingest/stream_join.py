"""Join secondary streams with the main stream by iteration number.

    main stream   assign ─▶ copy and release ──────▶ transform ─▶ samples
    radiation     peek ─▶ read the assigned boxes ───┘

A simulation opens its streams one after another, waiting for a reader each time, and writes each
iteration to them in turn. Opening blocks all threads, so every secondary stream has its own reader
process. No stream is blocked for the sake of another:

- Assigned boxes of the main stream are copied at once and wait for the secondary streams. Their
  iteration is dropped if a secondary stream has passed it. The oldest is also dropped if more than
  `window` are waiting and a poll made after the next one arrived found nothing new.
- A secondary iteration that the main stream has not reached is held open, and buffered once the
  main stream has nothing new. Up to `window` iterations are buffered.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from workflow.errors import BillowError, DataError, IterationSkipped, NodeLost, StreamBroken
from workflow.ingest.in_flight import InFlight, InFlightIteration
from workflow.ingest.readers import (
    AGAIN_S,
    LOOK_S,
    STUCK_S,
    ReaderState,
    extra_time_s,
    skip_bad_step,
)
from workflow.ingest.secondary_actor import following
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, ConcatRefs
from workflow.state.ledger import ByteCounts
from workflow.streams.contact import Contact
from workflow.streams.endpoint import StreamEndpoint
from workflow.types import StreamState

log = logging.getLogger(__name__)

STRANGERS = 20  # warn after this many iterations without a single match
GLANCE_S = 0.02  # how long to poll one stream while another is waiting


@dataclass(eq=False, kw_only=True)
class SecondaryStream:
    """The driver's view of a secondary stream and its reader."""

    name: str
    way: StreamEndpoint
    window: int
    start: Callable[[], tuple[ActorHandle, ActorFuture]]
    node: ActorHandle | None = None
    call: ActorFuture | None = None  # the pending call
    opened: bool = False
    why_not: str = ""  # why it could not be opened
    try_at: float = 0.0  # time of the next connection attempt
    at: int = -1  # newest iteration that it reported
    highest: int = -1  # of the iteration numbers that it reported
    held: bool = False  # its actor holds iteration `at` open
    copies: list[int] = field(default_factory=list)  # iterations that its actor has buffered
    vain_at: float = 0.0  # time.monotonic() of the last poll that found nothing
    silent: bool = False  # idle for longer than source.stream.idle_timeout_s
    state: StreamState | None = None  # ENDED or PRODUCER_LOST, once reported
    told: bool = False  # a warning said that the main stream continues without it
    unreadable: int = 0  # consecutive unreadable steps
    left: bool = False  # disconnected at the end of the run
    seen: int = 0  # iterations, in the whole run
    matched: int = 0  # iterations joined with the main stream
    alone: int = 0  # iterations of the main stream that it lacks

    def has(self, number: int) -> bool:
        """Return whether the actor can supply the records of an iteration."""
        return (self.held and self.at == number) or number in self.copies

    def absent(self) -> bool:
        """Return whether the stream is unopened and the main stream need not wait for it."""
        return not self.opened and (self.way.live or bool(self.why_not))

    def reset(self) -> None:
        """Reset the state for a new stream."""
        self.opened, self.why_not, self.try_at, self.state = False, "", 0.0, None
        self.at, self.held, self.silent, self.told, self.unreadable = -1, False, False, False, 0
        self.copies.clear()
        self.highest = -1


class StreamJoin:
    """Drives the secondary stream readers and tracks which iterations are fully matched."""

    def __init__(
        self,
        driver: DriverContext,
        under_way: InFlight,
        partners: Sequence[SecondaryStream],
        *,
        silent_s: float,
        open_deadline_s: float,
    ) -> None:
        self._host, self._inbox = driver.host, driver.inbox
        self._journal, self._restarts = driver.journal, driver.restarts
        self._under_way, self.partners = under_way, tuple(partners)
        self._silent_s, self._open_deadline_s = silent_s, open_deadline_s
        self._over = False  # the main stream is over
        under_way.partnered = bool(partners)

    # ------------------------------------------------------------ for the main stream's readers

    def begin(self) -> None:
        """Open or reopen all secondary streams for a new restart generation."""
        self._over = False
        for partner in self.partners:
            if partner.node is None:
                self._spawn(partner)
                continue
            partner.way.again()
            partner.reset()
            if partner.call is not None and partner.node.pid is not None:
                if self._inbox.silent_s(partner.call) > STUCK_S:
                    self._lose(partner, NodeLost(f"it hung in '{partner.call.method}'"))
                else:
                    self._inbox.forget(partner.call)
                    partner.call = None

    def may_look(self, reader: ReaderState) -> bool:
        """Return whether a reader may advance: there is buffer space, or it has boxes ahead."""
        partners_follow = all(len(self._waiting(p)) <= p.window for p in self.partners)
        room = partners_follow and self._under_way.room()
        reader.empty = reader.empty and room
        return room or self._under_way.needs(reader.name, reader.position)

    def patience_s(self) -> float:
        """Return the seconds to poll the main stream; fewer if a secondary stream is waiting."""
        return GLANCE_S if any(p.held or p.copies for p in self.partners) else LOOK_S

    def due(self, reader: str) -> tuple[Any, ...] | None:
        """Return the `make` arguments for a reader's oldest fully matched iteration, or None."""
        for it in self._under_way.pending() if self.partners else ():
            if reader in it.copied and len(it.rows) == len(self.partners):
                return it.number, it.shards, it.held_out, ConcatRefs(it.rows_for(reader))
        return None

    # ------------------------------------------------------------ polling

    def turn(self, *, empty: bool, over: bool) -> None:
        """Give work to idle secondary readers. `empty` and `over` describe the main stream."""
        self._over = over
        self.settle()
        for partner in self.partners:
            if partner.call is None:
                self._next(partner, empty)

    def _waiting(self, partner: SecondaryStream) -> list[InFlightIteration]:
        """Return the main stream's iterations that a secondary stream has not reached."""
        return [
            it
            for it in self._under_way.pending()
            if it.waiting and partner.name not in it.rows and not partner.has(it.number)
        ]

    def settle(self) -> None:
        """Drop the iterations that can no longer be matched."""
        for partner in self.partners:
            waiting = self._waiting(partner)
            while waiting and (why := self._unmatched_reason(partner, waiting)):
                self._under_way.set_aside(waiting.pop(0), f"'{partner.name}' {why}")
                partner.alone += 1
                self._warn(partner, why)

    def _warn(self, partner: SecondaryStream, why: str) -> None:
        """Warn once if a secondary stream ends early or never matches the main stream."""
        if not partner.told and partner.state is not None:
            partner.told = True
            log.warning(
                "Secondary stream '%s' %s after iteration %d. Later iterations of '%s' are "
                "dropped.",
                partner.name,
                why,
                partner.at,
                self._under_way.stream,
            )
        if partner.alone == STRANGERS and not partner.matched:
            log.warning(
                "None of %d iterations of '%s' was found in secondary stream '%s' (newest: %d "
                "and %d). Configure the simulation to write both at the same iterations.",
                STRANGERS,
                self._under_way.stream,
                partner.name,
                self._under_way.newest,
                partner.at,
            )

    def _unmatched_reason(
        self, partner: SecondaryStream, waiting: Sequence[InFlightIteration]
    ) -> str:
        """Return why the oldest waiting iteration cannot be matched, or "" if it still can."""
        position, oldest = self._under_way.order.first.get(partner.at), waiting[0]
        if partner.at > oldest.number if position is None else position > oldest.position:
            return "has no such iteration"
        if partner.state is not None:
            return "has ended" if partner.state is StreamState.ENDED else "was lost"
        if self._over and (partner.silent or partner.absent()):
            return "did not reach this iteration"
        if len(waiting) > partner.window and (
            partner.absent() or partner.vain_at > waiting[1].dealt_at
        ):
            return f"lagged by more than its window of {partner.window} iterations"
        return ""

    def _next(self, partner: SecondaryStream, empty: bool) -> None:
        """Issue the next call to an idle secondary reader."""
        if not partner.opened:
            self._seek(partner)
            return
        for iteration in self._under_way.pending():
            wanted = iteration.waiting and partner.name not in iteration.rows
            if wanted and partner.has(iteration.number):
                self._hand_out(partner, iteration)
                return
        if partner.state is not None or (self._over and not len(self._under_way)):
            return
        later = partner.at > self._under_way.newest
        unordered = partner.at < partner.highest  # then numbers do not indicate positions
        expected = (later or unordered) and self._under_way.is_new(partner.at)
        ahead = partner.held and expected and not self._over
        if ahead and not empty and not self._waiting(partner):
            return  # the main stream may be about to reach it
        if ahead:
            partner.copies = [*partner.copies, partner.at][-partner.window :]
        partner.held = False
        wait_s = GLANCE_S if self._waiting(partner) else LOOK_S
        self._ask(partner, self._looked, "look", ahead, wait_s=wait_s)

    # ------------------------------------------------------------ calls and results

    def _ask(
        self,
        partner: SecondaryStream,
        take: Callable[[SecondaryStream, ActorFuture, Any], None],
        method: str,
        *arguments: Any,
        payloads: int = 0,
        wait_s: float = 0.0,
    ) -> None:
        assert partner.node is not None
        call = self._host.call(partner.node, method, *arguments, payloads=payloads, wait_s=wait_s)
        self._expect(partner, take, call)

    def _expect(
        self,
        partner: SecondaryStream,
        take: Callable[[SecondaryStream, ActorFuture, Any], None],
        call: ActorFuture,
    ) -> None:
        def answered(answer: Any) -> None:
            partner.call = None
            take(partner, call, answer)

        partner.call = self._inbox.expect(call, answered, partial(self._failed, partner, call))

    def _spawn(self, partner: SecondaryStream) -> None:
        partner.node, call = partner.start()
        self._expect(partner, self._started, call)

    def _started(self, partner: SecondaryStream, call: ActorFuture, about: Any) -> None:
        call.node.pid, call.node.host = about["pid"], about["host"]
        self._journal.write(
            "partner/join", node=call.node.name, pid=about["pid"], host=about["host"]
        )

    def _seek(self, partner: SecondaryStream) -> None:
        """Open a secondary stream once it is reachable."""
        if time.monotonic() < partner.try_at or (self._over and partner.way.live):
            return
        partner.try_at = time.monotonic() + AGAIN_S
        found, partner.why_not = partner.way.look()
        if found is not None:
            late = partner.way.live and self._under_way.begun
            self._ask(partner, self._opened, "open", partner.name, replace(found, late=late))

    def _opened(self, partner: SecondaryStream, call: ActorFuture, answer: Any) -> None:
        partner.opened, partner.why_not = True, ""
        self._tell(partner, StreamState.RUNNING)

    def _looked(self, partner: SecondaryStream, call: ActorFuture, answer: Any) -> None:
        if answer is None:
            partner.vain_at = call.made_at
        elif "iteration" in answer:
            partner.at, partner.held, partner.silent = answer["iteration"], True, False
            partner.highest = max(partner.highest, partner.at)
            offered = ByteCounts(offered=answer["bytes"])
            self._under_way.count_bytes(offered, partner.at, partner.name)
            partner.seen, partner.unreadable = partner.seen + 1, 0
            self._journal.write("partner/iteration", step=partner.at, stream=partner.name)
        elif (state := StreamState(answer["state"])) is not StreamState.RUNNING:
            partner.vain_at, partner.silent = call.made_at, state is StreamState.STALLED
            partner.state = None if partner.silent else state
            self._tell(partner, state)

    def _tell(self, partner: SecondaryStream, state: StreamState) -> None:
        self._journal.write(
            "partner/state", value=state.value, stream=partner.name, last_iteration=partner.at
        )

    def _hand_out(self, partner: SecondaryStream, iteration: InFlightIteration) -> None:
        names = sorted(iteration.waiting)
        dealt = [iteration.waiting[name] for name in names]
        self._ask(
            partner,
            partial(self._handed_out, iteration, names, dealt),
            "hand_out",
            iteration.number,
            iteration.offers,
            len(iteration.shards),
            dealt,
            payloads=len(names),
        )

    def _handed_out(
        self,
        iteration: InFlightIteration,
        names: Sequence[str],
        dealt: Sequence[Any],
        partner: SecondaryStream,
        call: ActorFuture,
        receipt: Any,
    ) -> None:
        partner.held = partner.held and partner.at != iteration.number
        partner.copies = following(partner.copies, iteration.number)
        read = ByteCounts(read=receipt["bytes"])
        self._under_way.count_bytes(read, iteration.number, partner.name)
        self._under_way.read_s += receipt["read_s"]
        if not iteration.waiting:
            return  # another secondary stream lacks it, or its readers died
        partner.matched += 1
        iteration.rows[partner.name] = {
            name: (frozenset(box.index for box in boxes), payload)
            for name, boxes, payload in zip(names, dealt, call.payloads, strict=True)
        }
        if len(iteration.rows) == len(self.partners):
            self._under_way.count(iteration)

    # ------------------------------------------------------------ faults

    def _failed(self, partner: SecondaryStream, call: ActorFuture, error: BillowError) -> None:
        partner.call = None
        if call.method == "open" and isinstance(error, StreamBroken):
            partner.why_not = str(error)
        elif call.method == "look" and isinstance(error, DataError):
            partner.unreadable += not isinstance(error, IterationSkipped)
            skip_bad_step(call.node.name, partner.unreadable, error, self._journal)
        elif isinstance(error, NodeLost):
            self._lose(partner, error)
        else:
            raise error

    def watch(self) -> None:
        """Kill unresponsive readers, which would otherwise stall the simulation."""
        for partner in self.partners:
            if partner.call is None:
                continue
            if partner.call.method == "open" and self._under_way.begun:
                continue  # the writer admits it at its next step, which may take any time
            limit_s = self._silent_s + extra_time_s(partner.call, self._open_deadline_s)
            if self._inbox.silent_s(partner.call) > limit_s:
                self._lose(partner, NodeLost(f"unresponsive for more than {limit_s:g} s"))

    def _lose(self, partner: SecondaryStream, error: BillowError) -> None:
        """Replace a failed reader, and drop the iterations that depended on its buffer."""
        assert partner.node is not None
        self._inbox.forget(partner.call)
        self._host.kill(partner.node)
        self._journal.write("partner/lost", node=partner.node.name, why=str(error))
        for iteration in self._under_way.pending():
            if partner.name not in iteration.rows and partner.has(iteration.number):
                self._under_way.set_aside(iteration, f"'{partner.name}': its reader died: {error}")
        if partner.opened:
            self._restarts.note(partner.node.name, str(error))
        partner.opened, partner.held, partner.call = False, False, None
        partner.copies.clear()
        self._spawn(partner)

    # ------------------------------------------------------------ reporting

    def counts(self) -> dict[str, dict[str, Any]]:
        """Return the state and iteration counts of each secondary stream, for the summary."""
        return {
            p.name: {
                "state": None if p.state is None else p.state.value,
                "iterations": p.seen,
                "matched": p.matched,
                "unmatched": p.seen - p.matched,
            }
            for p in self.partners
        }

    def contacts(self) -> dict[str, Contact | None]:
        """Return the connection details of each secondary stream, or None where unknown."""
        return {p.name: p.way.found for p in self.partners}

    def seen(self) -> dict[str, int | None]:
        """Return the newest iteration of each secondary stream, or None where it is over."""
        return {p.name: p.at if p.state is None else None for p in self.partners}

    def missing(self) -> str:
        """Describe the secondary streams that are not open yet, or return ""."""
        return "; ".join(
            f"secondary stream '{p.name}' is not connected, and the producer may be waiting for "
            f"its reader: {p.way.path}: {p.why_not or 'opening it hangs'}"
            for p in self.partners
            if not p.opened
        )

    def lost(self) -> str:
        """Describe the secondary streams whose writer was lost, or return ""."""
        return "; ".join(
            f"secondary stream '{p.name}' was lost after iteration {p.at}"
            for p in self.partners
            if p.state is StreamState.PRODUCER_LOST
        )

    def leave(self) -> dict[str, ActorFuture]:
        """Disconnect all secondary readers, and return the close calls by actor name."""
        calls = {}
        for partner in self.partners:
            if partner.node is None or partner.left:
                continue
            self._inbox.forget(partner.call)
            if partner.opened:
                calls[partner.node.name] = self._host.call(partner.node, "close")
                partner.left = True
            else:
                self._host.kill(partner.node)
                partner.node = None
        return calls
