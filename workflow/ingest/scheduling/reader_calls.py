"""The driver's calls to the actors that read a stream. Each has at most one pending call."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from workflow.errors import BillowError, ConsequentLoss, DataError, IterationSkipped
from workflow.ingest.scheduling.readers import ReaderState
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, ProcessInfo

log = logging.getLogger(__name__)

STUCK_S = 2.0  # an actor whose call on a lost stream takes longer is replaced
MAX_UNREADABLE = 4  # consecutive unreadable steps to skip; more end the run

type Handler[T] = Callable[[ReaderState, ActorFuture, T], None]


class ReaderCalls:
    """Makes the calls, and passes the first result of each to its handler.

    Args:
        driver: The run's shared services.
        on_failed: Receives the error of a call that has failed, or has not returned in time.
        timeout_s: For one call.
        open_deadline_s: Additional time to start an actor, or to open a stream.
    """

    def __init__(
        self,
        driver: DriverContext,
        on_failed: Handler[BillowError],
        *,
        timeout_s: float,
        open_deadline_s: float,
    ) -> None:
        self._driver = driver
        self._on_failed = on_failed
        self._timeout_s = timeout_s
        self._open_deadline_s = open_deadline_s
        self._warned: set[str] = set()

    def started(self, node: ActorHandle, call: ActorFuture) -> ReaderState:
        """Return the state of an actor that this call is starting."""
        reader = ReaderState(name=node.name, node=node)
        self.expect(reader, self._on_started, call)
        return reader

    def _on_started(self, reader: ReaderState, _: ActorFuture, process: ProcessInfo) -> None:
        self._driver.started(reader.node, process)
        reader.host = process.host

    def make(
        self,
        reader: ReaderState,
        handler: Handler[Any],
        method: str,
        *arguments: Any,
        timeouts: float = 1.0,
        **options: Any,
    ) -> None:
        """Call a method, which may take so many `timeouts`. See `Executor.call` for the options."""
        if method != "poll":
            reader.empty = False
        call = self._driver.executor.call(reader.node, method, *arguments, **options)
        self.expect(reader, handler, call, within_s=timeouts * self._timeout_s)

    def expect(
        self,
        reader: ReaderState,
        handler: Handler[Any],
        call: ActorFuture,
        *,
        within_s: float | None = None,
        slow_s: float = 0.0,
    ) -> None:
        """Await a call that has been made."""

        def ending(handle: Handler[Any]) -> Callable[[Any], None]:
            def ended(outcome: Any) -> None:
                reader.call = None
                handle(reader, call, outcome)

            return ended

        within_s = within_s or self._timeout_s
        if call.method in ("start", "open"):
            within_s += self._open_deadline_s
        reader.call = self._driver.dispatcher.expect(
            call, ending(handler), ending(self._on_failed), within_s, slow_s=slow_s
        )

    def leave_stream(self, reader: ReaderState) -> ConsequentLoss | None:
        """Discard a pending result from a lost stream, or return why the actor is lost too."""
        if reader.call is None or reader.is_calling("start"):
            return None
        if self._driver.dispatcher.silent_s(reader.call) > STUCK_S:
            return ConsequentLoss(f"it hung in '{reader.call.method}' when its stream was lost")
        self._driver.dispatcher.forget(reader.call)
        reader.call = None
        return None

    def repeat_warnings(self, reader: ReaderState, warnings: Sequence[str]) -> None:
        """Repeat each warning of an actor once, because its own log does not reach the screen."""
        for warning in warnings:
            if warning not in self._warned and reader.node.pid is not None:  # unless it is inline
                self._warned.add(warning)
                log.warning("%s", warning)

    def skip_unreadable(self, reader: ReaderState, error: DataError) -> None:
        """Journal an unreadable step, and raise `error` after too many in a row."""
        if not isinstance(error, IterationSkipped):
            reader.unreadable += 1
        self._driver.journal.write("stream/unreadable", node=reader.name, why=str(error))
        if reader.unreadable > MAX_UNREADABLE:
            raise error

    def disconnect(self, readers: Iterable[ReaderState]) -> dict[str, ActorFuture]:
        """Disconnect readers, discarding pending results. Return the close calls by name."""
        executor = self._driver.executor
        calls = {}
        for reader in readers:
            self._driver.dispatcher.forget(reader.call)
            if not reader.opened:
                if reader.is_calling("open"):  # inline, it would stay and block the writer
                    executor.call(reader.node, "close")
                executor.kill(reader.node)
            elif not reader.disconnected:
                calls[reader.name] = executor.call(reader.node, "close")
                reader.note_disconnected()
        return calls

    def retire(self, reader: ReaderState) -> None:
        """Ask a reader to close the stream, and then kill its actor."""

        def kill(_: object) -> None:
            self._driver.executor.kill(reader.node)

        closing = self._driver.executor.call(reader.node, "close")
        self._driver.dispatcher.expect(closing, kill, kill, within_s=self._timeout_s)
