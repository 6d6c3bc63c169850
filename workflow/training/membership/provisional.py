"""Hold back the results of calls that assume that the running block finishes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any


class Provisional:
    """Runs handlers only once a block is known to have finished on all ranks."""

    def __init__(self) -> None:
        self._confirmed: bool | None = None
        self._waiting: list[Callable[[], None]] = []
        self._undo: list[Callable[[], None]] = []

    def guard(self, handler: Callable[[Any], None]) -> Callable[[Any], None]:
        """Return a handler that waits for the outcome, and does nothing if the block fails."""

        def guarded(result: Any) -> None:
            if self._confirmed is None:
                self._waiting.append(partial(handler, result))
            elif self._confirmed:
                handler(result)

        return guarded

    def otherwise(self, undo: Callable[[], None]) -> None:
        """Call `undo` if the block fails."""
        self._undo.append(undo)

    def settle(self, *, confirmed: bool) -> None:
        self._confirmed = confirmed
        due, self._waiting, self._undo = self._waiting if confirmed else self._undo, [], []
        for action in due:
            action()
