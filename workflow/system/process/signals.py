"""Signal handling: stop at the next safe point, or immediately on a second Ctrl-C."""

from __future__ import annotations

import ctypes
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)  # with which schedulers announce a time limit
STOPS = (signal.SIGINT, signal.SIGTERM, *WARNINGS)
REPEAT_S = 0.2  # `timeout` signals a process and then its group: that is one request
RESTORE_S = 0.01
SIGACTION_BYTES = 256  # more than a `struct sigaction` takes

_sigaction = ctypes.CDLL(None).sigaction


class StopWaiting(KeyboardInterrupt):
    """A stop request ended a wait."""


class StopRequests:
    """Turn SIGINT, SIGTERM, SIGUSR1 and SIGUSR2 into a request to stop at the next safe point.

    A further SIGINT raises KeyboardInterrupt. The other signals never escalate, because schedulers
    send them repeatedly.

    Attributes:
        then: Called on the first request, for example to stop waiting for readers.
        waiting: Nothing would be lost right now, so a request raises `StopWaiting` at once.
    """

    def __init__(self) -> None:
        self.asked = self.waiting = False
        self.name = ""  # of the first signal
        self.then: Callable[[], None] = lambda: None
        self._asked_at = 0.0

    def ask(self, number: int, frame: FrameType | None) -> None:
        """Handle a signal."""
        if self.asked:
            if number == signal.SIGINT and time.monotonic() - self._asked_at > REPEAT_S:
                raise KeyboardInterrupt
            return
        self.asked, self.name, self._asked_at = True, signal.Signals(number).name, time.monotonic()
        if self.waiting:
            raise StopWaiting
        self.then()

    def wait_for[T](self, items: Iterator[T]) -> T | None:
        """Return the next item, or None at the end or on a stop request."""
        self.waiting = True
        try:
            return None if self.asked else next(items, None)
        except KeyboardInterrupt:
            return None
        finally:
            self.waiting = False


@contextmanager
def handling(handler: Callable[[int, FrameType | None], Any] | signal.Handlers) -> Iterator[None]:
    """Handle the stop signals while the body runs, then restore the previous handlers.

    Outside the main thread this does nothing, since only that thread receives signals.
    """
    main = threading.current_thread() is threading.main_thread()
    native = {number: _native_action(number) for number in STOPS}
    before = {number: signal.signal(number, handler) for number in STOPS if main}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, signal.SIG_DFL if previous is None else previous)
            _sigaction(number, native[number], None)  # Python does not know a library's handler


def _native_action(number: signal.Signals) -> ctypes.Array[ctypes.c_char]:
    action = ctypes.create_string_buffer(SIGACTION_BYTES)
    _sigaction(number, None, action)
    return action


@contextmanager
def stop_requests() -> Iterator[StopRequests]:
    """Collect stop requests while the body runs."""
    stop = StopRequests()
    with handling(stop.ask):
        yield stop


@contextmanager
def exit_on_signal() -> Iterator[None]:
    """Let signals end the process while the body blocks in ADIOS2, where no handler can run."""
    with handling(signal.SIG_DFL):
        yield


@contextmanager
def keeping_handler(number: signal.Signals) -> Iterator[None]:
    """Undo, within `RESTORE_S`, what native code in the body does to a signal's handler.

    Unlike `signal.signal`, this works in any thread.
    """
    action = _native_action(number)
    over = threading.Event()

    def restore() -> None:
        while not over.wait(RESTORE_S):
            _sigaction(number, action, None)

    thread = threading.Thread(target=restore, name="signal handler", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        _sigaction(number, action, None)
